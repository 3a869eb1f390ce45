package node

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// recordHeavyShards starts a node whose shards split at 1 MiB. It returns a function that leaves a request record of 2 KiB under a
// key that begins with prefix, and writes no row.
func recordHeavyShards(t *testing.T, driver bool) (p *proc, record func(prefix string) error) {
	p = newProc(t, "p")
	p.tune = func(cfg *Config) { cfg.Settings.SplitBytes, cfg.Settings.NoBalance = 1<<20, !driver }
	initAll(t, p.start(), []*proc{p}, 1)
	random := rand.NewChaCha8([32]byte{})
	return p, func(prefix string) error {
		tail := make([]byte, 2<<10)
		random.Read(tail)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		_, err := p.kv().Delete(ctx, &pb.DeleteRequest{Key: append([]byte(prefix), tail...), RequestId: "r"})
		return err
	}
}

func TestRequestRecordsMakeAShardSplit(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, record := recordHeavyShards(t, true)
		for i := range 700 {
			if err := record(fmt.Sprintf("job%03d", i)); err != nil {
				t.Fatal(err)
			}
		}
		eventually(t, "the shard is split into parts below the split size", func(context.Context) error {
			var parts int
			for _, s := range p.member().store.Summaries() {
				if s.Shard != base.MetaShard && s.SizeBytes > 200<<10 && s.SizeBytes < 1<<20 {
					parts++
				}
			}
			if parts < 2 {
				return errPending
			}
			return nil
		})
	})
}

func TestRequestRecordsHaveALimitThatSparesOtherWrites(t *testing.T) {
	if testing.Short() {
		t.Skip("fills a shard with request records")
	}
	inVirtualTime(t, func(t *testing.T) {
		p, record := recordHeavyShards(t, false)
		var refusal error
		n := 0
		for ; refusal == nil && n < 1500; n++ {
			refusal = record("k")
		}
		if refusal == nil || n < 900 || !strings.Contains(refusal.Error(), "records of request ids") {
			t.Fatalf("after %d records, of which 1,000 reach the limit: %v", n, refusal)
		}
		mustWrite(t, p.kv(), &pb.PutRequest{Key: []byte("plain"), Value: []byte("v")})
		time.Sleep(26 * time.Minute)
		if err := record("k"); err != nil {
			t.Errorf("after the records have expired: %v", err)
		}
	})
}
