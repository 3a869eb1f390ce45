package placement

import (
	"context"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement/plan"
)

// Heat returns the values of the heat map's records, for plan.HotHistory.Restore.
func (d *Directory) Heat(ctx context.Context) (values [][]byte, _ error) {
	lo, hi := tagSpan(tagHeat)
	rows, err := d.kv.Scan(ctx, lo, hi, 0, false)
	if err != nil {
		return nil, fmt.Errorf("read the heat map: %w", err)
	}
	for _, row := range rows {
		values = append(values, row.Value)
	}
	return values, nil
}

// AddHeat stores records of the heat map, for the driver that holds the token. It fails if another driver has taken the token.
func (d *Directory) AddHeat(ctx context.Context, f DriverToken, records []plan.HotRecord) error {
	steps := []wire.Sub{checkVersion(driverKey(), f.version)}
	for _, r := range records {
		steps = append(steps, wire.Sub{Code: wire.OpPut, Key: binary.BigEndian.AppendUint16(tagKey(tagHeat), r.Slot), Value: r.Value})
	}
	if err := d.kv.Apply(ctx, steps); err != nil {
		return fmt.Errorf("record the heat map: %w", err)
	}
	return nil
}
