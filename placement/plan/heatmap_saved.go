package plan

import (
	"cmp"
	"encoding/binary"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

// A HotHistory outlasts its process as one record for each column. The columns of a layer take that layer's slots in turn, so a new
// column replaces the oldest, and the records are bounded like the memory. A record is:
//
//	u8 version | u8 layer | uvarint number | varint begin | varint end | uvarint rows | bytes first bound
//	rows x { 3 x f32 load | bytes end bound }
//
// The times are Unix milliseconds. Callers pass the wall time at which their boot clock was zero as the epoch.

const hotRecordVersion = 1

// HotRecord is a column as it is stored. It replaces the earlier record in its slot.
type HotRecord struct {
	Slot  uint16
	Value []byte
}

// Unsaved returns the records of at most limit columns that are not stored yet, and a function to call once they are. It returns none
// while all unsaved columns are idle, so an idle cluster writes nothing.
func (h *HotHistory) Unsaved(epoch time.Time, limit int) (records []HotRecord, saved func()) {
	var columns []*hotColumn
	firstSlot, isDue := 0, false
	for layer, ring := range h.layers {
		for _, c := range ring.columns {
			if c.saved {
				continue
			}
			isDue = isDue || slices.ContainsFunc(c.loads, func(l hotLoad) bool { return l[0] > 0 })
			if len(columns) < limit {
				columns = append(columns, c)
				records = append(records, HotRecord{Slot: uint16(firstSlot + int(c.number%uint64(hotLayers[layer].keep)))})
			}
		}
		firstSlot += hotLayers[layer].keep
	}
	if !isDue {
		return nil, nil
	}
	for i, c := range columns {
		records[i].Value = c.encode(epoch)
	}
	return records, func() {
		for _, c := range columns {
			c.saved = true
		}
	}
}

// Restore fills an empty history from the values of its records. It leaves out a record that it cannot decode, and one that a wrong
// clock has dated after now or after a later column.
func (h *HotHistory) Restore(values [][]byte, epoch time.Time, now time.Duration) {
	var byNumber [len(hotLayers)]map[uint64]*hotColumn
	for layer := range byNumber {
		byNumber[layer] = make(map[uint64]*hotColumn)
	}
	for _, value := range values {
		if c, ok := decodeHotColumn(value, epoch); ok {
			byNumber[c.layer][c.number] = c
		}
	}
	var rolled time.Duration // the end of the next coarser layer
	hasCoarser := false
	for layer, columns := range slices.Backward(byNumber[:]) {
		r, latest := &h.layers[layer], now+hotLayers[0].span // the clocks of two nodes may differ a little
		for _, number := range slices.Backward(slices.Sorted(maps.Keys(columns))) {
			r.added = cmp.Or(r.added, number+1)
			if c := columns[number]; c.end <= latest {
				r.columns, latest = append(r.columns, c), c.end
			}
		}
		slices.Reverse(r.columns)
		if len(r.columns) == 0 {
			hasCoarser = false
			continue
		}
		r.rolled = r.columns[0].begin
		if hasCoarser {
			r.rolled = rolled
		}
		rolled, hasCoarser = r.columns[len(r.columns)-1].end, true
	}
}

func (c *hotColumn) encode(epoch time.Time) []byte {
	appendBound := func(buf []byte, bound string) []byte {
		return append(binary.AppendUvarint(buf, uint64(len(bound))), bound...)
	}
	buf := binary.AppendUvarint([]byte{hotRecordVersion, byte(c.layer)}, c.number)
	buf = binary.AppendVarint(buf, epoch.Add(c.begin).UnixMilli())
	buf = binary.AppendVarint(buf, epoch.Add(c.end).UnixMilli())
	buf = appendBound(binary.AppendUvarint(buf, uint64(len(c.loads))), c.bounds[0])
	for i, load := range c.loads {
		for _, measure := range load {
			buf = binary.BigEndian.AppendUint32(buf, math.Float32bits(measure))
		}
		buf = appendBound(buf, c.bounds[i+1])
	}
	return buf
}

func decodeHotColumn(value []byte, epoch time.Time) (_ *hotColumn, ok bool) {
	r := wire.Reader{What: "column of the heat map", Rest: value}
	version := r.Fixed(1)
	c := &hotColumn{layer: int(r.Fixed(1)), number: r.Uvarint(), saved: true}
	c.begin = time.UnixMilli(r.Varint()).Sub(epoch)
	c.end = time.UnixMilli(r.Varint()).Sub(epoch)
	rows := r.Uvarint()
	if version != hotRecordVersion || c.layer >= len(hotLayers) || rows == 0 || rows > maxHotRows {
		return nil, false
	}
	c.bounds, c.loads = []string{string(r.Bytes())}, make([]hotLoad, rows)
	for i := range c.loads {
		for measure := range c.loads[i] {
			c.loads[i][measure] = math.Float32frombits(uint32(r.Fixed(4)))
		}
		c.bounds = append(c.bounds, string(r.Bytes()))
	}
	return c, r.Err == nil && len(r.Rest) == 0
}
