package simulator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
)

// importInBulk imports rows so slowly that the storm meets the upload. They come from memory, because files have no virtual time.
func (in *incident) importInBulk() {
	prefix, want := fmt.Sprintf("x-import/%d/", in.storm.round), workload.Rows{}
	for i := range 60 {
		want[fmt.Sprintf("%s%03d", prefix, i)] = fmt.Sprint("value ", i)
	}
	keys := slices.Sorted(maps.Keys(want))
	plan := &pb.BulkPlan{StartKey: []byte(keys[0]), EndKey: base.PrefixEnd([]byte(prefix))}
	plan.Parts = []*pb.BulkPart{{StartKey: plan.StartKey, Rows: uint64(len(keys))}}
	rows := func(start, end []byte, send func([]byte) error) error {
		var blocks backup.BlockEncoder
		for _, key := range keys {
			if !(backup.Span{Start: start, End: end}).Contains([]byte(key)) {
				continue
			}
			time.Sleep(100 * time.Millisecond)
			blocks.Add(backup.Row{Key: []byte(key), Value: []byte(want[key])})
			if err := send(blocks.Take()); err != nil {
				return err
			}
		}
		return nil
	}
	if in.eventually("a bulk import ends", func(context.Context) error {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
		defer cancel()
		_, err := in.admin.BulkImport(ctx, plan, rows, nil)
		if err != nil {
			in.timeline.Logf("bulk import: %v", err)
		}
		if errors.Is(err, admin.ErrConflict) { // the try before may have been done, without its response
			return nil
		}
		return err
	}) {
		in.checkAndDelete("the bulk import", prefix, want)
	}
}
