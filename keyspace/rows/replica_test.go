package rows

import (
	"slices"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

func TestAScanOfAReplicaContinuesAfterPagesWithoutRows(t *testing.T) {
	keys := []string{"a", "b", "c", "d", "e"}
	isLive := map[string]bool{"b": true, "d": true}
	r := Replica{Desc: &base.Descriptor{}, Read: func(op *wire.Op, buf []byte) []byte { // the work of a page ends after one key
		order := slices.All(keys)
		if op.Flags&wire.FlagReverse != 0 {
			order = slices.Backward(keys)
		}
		var resp wire.Response
		for _, key := range order {
			if !op.Span().Contains([]byte(key)) {
				continue
			}
			if isLive[key] {
				row := wire.Row{Key: []byte(key), Version: 1}
				resp.Payload = row.Append(nil)
			}
			resp.Flags, resp.Arg, resp.Payload = wire.FlagMore|wire.FlagNext, uint64(len(key)), append(resp.Payload, key...)
			break
		}
		return resp.Append(buf)
	}}
	for want, o := range map[string]router.ScanOptions{"bd": {}, "db": {Reverse: true}, "b": {Limit: 1}} {
		found := ""
		for row, err := range r.Scan(t.Context(), wire.Span{Start: []byte("a"), End: []byte("z")}, o) {
			testutil.Must(t, err)
			found += string(row.Key)
		}
		if found != want {
			t.Errorf("the scan has %q, want %q", found, want)
		}
	}
}
