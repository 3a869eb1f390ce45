package views

import (
	"context"
	"errors"
	"reflect"
	"slices"
	"sync"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func shardOver(start, end string) *heldShard {
	s := wire.UserSpan([]byte(start), []byte(end))
	return &heldShard{HeldShard: &pb.HeldShard{}, desc: &base.Descriptor{Start: s.Start, End: s.End}}
}

func TestHeldShardsMustCoverTheRangesExactlyOnce(t *testing.T) {
	spans := wire.Spans{wire.UserSpan([]byte("b"), []byte("f"))}
	for second, ok := range map[string]bool{"c": false, "d": true, "e": false} {
		if _, err := (tiling{shardOver("a", "d"), shardOver(second, "g")}).check(spans); (err == nil) != ok {
			t.Errorf("[a, d) and [%s, g): %v", second, err)
		}
	}
}

func TestASurveyAsksAgainForExactlyTheMissingKeys(t *testing.T) {
	span := func(start, end string) wire.Span { return wire.UserSpan([]byte(start), []byte(end)) }
	shards := tiling{shardOver("a", "c"), shardOver("d", "e"), shardOver("e", "h"), shardOver("m", "n")}
	got := gaps(must(shards.check(nil)), wire.Spans{span("b", "f"), span("g", "i"), span("k", "l"), span("m", "")})
	if want := (wire.Spans{span("c", "d"), span("h", "i"), span("k", "l"), span("n", "")}); !reflect.DeepEqual(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// A batch has its participants at a, c and e. The view reads at d, where a split has left a piece of the second participant.
func TestAPreparedWriteCountsOnlyIfItsBatchHasHappened(t *testing.T) {
	spans := []wire.Span{wire.UserSpan([]byte("a"), []byte("b")), wire.UserSpan([]byte("c"), []byte("e")), wire.UserSpan([]byte("e"), []byte("f"))}
	for _, tc := range []struct {
		states  string // of the participants: prepared, committed, - none, ? its shard does not answer
		held    string // anchors in held shards
		version uint64
		sealed  string
	}{
		{"ppp", "ace", 12, ""},
		{"pp-", "ace", 0, ""},
		{"-pp", "a", 0, ""},
		{"p-p", "ac", 0, ""},
		{"ppc", "e", 12, ""},
		{"cpp", "", 12, "a"},
		{"-pp", "c", 0, "a"},
		{"ppp", "c", 12, "ae"},
		{"pp-", "ac", 0, "e"},
		{"p-p", "", 0, "ace"},
		{"pp?", "ac", 0, "e"},
	} {
		record := func(n int) *wire.Participant {
			p := &wire.Participant{State: wire.ParticipantPrepared, Number: uint16(n), Version: []uint64{10, 12, 11}[n], Spans: spans}
			if n > 0 {
				p.Spans = []wire.Span{spans[0], spans[n]}
			}
			if tc.states[n] == 'c' {
				p.State, p.Version = wire.ParticipantCommitted, 12
			} else if tc.states[n] != 'p' {
				return nil
			}
			return p
		}
		read := shardOver("d", "e")
		read.Parts = []*pb.HeldPart{{Writes: true, Record: (&wire.Participant{Number: 1, Version: 12, Spans: spans[:2]}).Encode()}}
		read.read = true
		held := tiling{read}
		for _, at := range tc.held {
			h := shardOver(string(at), string(at+1))
			if p := record(int(at-'a') / 2); p != nil {
				h.Parts = []*pb.HeldPart{{Record: p.Encode()}}
			}
			held = append(held, h)
		}
		slices.SortFunc(held, byStart)
		var mu sync.Mutex
		var sealed []byte
		unsealed, err := countParticipants(t.Context(), held, must(held.check(nil)), func(_ context.Context, _ wire.TxnID, n int, anchor []byte) (*wire.Participant, error) {
			mu.Lock()
			defer mu.Unlock()
			if sealed = append(sealed, anchor[1]); tc.states[n] == '?' {
				return nil, errors.New("no quorum")
			}
			return record(n), nil
		})
		slices.Sort(sealed)
		var version uint64
		if len(read.counted) > 0 {
			version = read.counted[0].Version
		}
		if fails := tc.states[2] == '?'; version != tc.version || string(sealed) != tc.sealed || (err != nil) != fails || (len(unsealed) == 1) != fails {
			t.Errorf("%+v: version %d, sealed %q, unsealed %q, %v", tc, version, sealed, unsealed, err)
		}
	}
}
