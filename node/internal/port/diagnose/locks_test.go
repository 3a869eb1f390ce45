package diagnose

import (
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func TestALockShowsItsFirstKeysAndCountsTheRest(t *testing.T) {
	var f wire.Footprint
	for _, k := range []string{"a", "b", "c", "d", "e", "f"} {
		f.Writes = append(f.Writes, wire.SpanOf(base.UserKey([]byte(k))))
	}
	if keys, more := lockedKeys(&f, nil); len(keys) != keysPerLock || more != 2 || !keys[0].Exclusive || keys[0].End != nil {
		t.Errorf("all keys: %v and %d more", keys, more)
	}
	if keys, more := lockedKeys(&f, []byte("f")); len(keys) != 1 || more != 0 || string(keys[0].Start[1:]) != "f" {
		t.Errorf("one key: %v and %d more", keys, more)
	}
}

func TestALongListKeepsTheOldestLocks(t *testing.T) {
	resp := &pb.ListLocksResponse{Locks: []*pb.Lock{{AgeMs: 1}, {AgeMs: 30}, {AgeMs: 20}}}
	if keepOldestLocks(resp, 2); !resp.Truncated || len(resp.Locks) != 2 || resp.Locks[0].AgeMs != 30 || resp.Locks[1].AgeMs != 20 {
		t.Errorf("%v", resp)
	}
}
