package watch_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/shard/changelog"
)

// outliveRecentChanges waits until the nodes have dropped the changes of keys that nobody watches.
func outliveRecentChanges() { time.Sleep(2 * changelog.Window) }

func (c *cluster) delete(key string) { c.run(client.NewBatch().Delete([]byte(key))) }

// fromVersion watches one key.
func (c *cluster) fromVersion(key string, version uint64) reader {
	return c.watch(c.db.Key([]byte(key)), client.FromVersion(version))
}

func TestAWatchFromAReadDeliversTheChangesThatFollowedIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1)
		c.put("p/1", "old")
		versions := map[string]uint64{}
		for _, key := range []string{"p/2", "put", "deleted", "cleared", "expired", "batch", "grpc"} {
			versions[key] = c.put(key, "old")
		}
		// The shards go on, and delete other keys.
		for _, key := range []string{"a", "q"} {
			c.put(key, "")
			c.delete(key)
		}
		outliveRecentChanges()
		if n := testutil.Sum(c.t, c.Nodes()[0].Metrics(), "shardd_watch_recent_bytes"); n != 0 {
			t.Errorf("an idle node keeps %.0f bytes of recent changes", n)
		}

		c.put("put", "1")
		c.put("put", "2")
		w := c.fromVersion("put", versions["put"])
		w.expect("put put 1", "put put 2", "mark")
		c.put("put", "3")
		w.expect("put put 3")

		c.delete("deleted")
		c.fromVersion("deleted", versions["deleted"]).expect("delete deleted", "mark")
		c.check(c.db.Prefix([]byte("c")).DeleteAll(c.ctx))
		c.fromVersion("cleared", versions["cleared"]).expect("delete-range cleared cleared\x00", "mark")
		c.run(client.NewBatch().Touch([]byte("expired"), time.Millisecond))
		time.Sleep(3 * time.Second)
		c.fromVersion("expired", versions["expired"]).expect("put expired old", "delete expired", "mark")
		c.run(client.NewBatch().Put([]byte("batch"), []byte("1")).Put([]byte("z"), nil))
		c.fromVersion("batch", versions["batch"]).expect("put batch 1", "mark")

		fresh := c.put("fresh", "0")
		c.put("fresh", "1")
		time.Sleep(changelog.Window - time.Second)
		c.fromVersion("fresh", fresh).expect("put fresh 1", "mark")

		c.put("absent", "1")
		c.fromVersion("absent", 0).expect("put absent 1", "mark")
		c.put("lock", "earlier")
		c.delete("lock") // here the reader finds it absent
		c.put("lock", "1")
		c.run(client.NewBatch().Delete([]byte("lock")).Put([]byte("lock"), []byte("2")))
		c.fromVersion("lock", 0).expect("put lock 1", "delete lock", "put lock 2", "mark")

		c.delete("p/1")
		c.put("p/3", "1")
		c.watch(c.db.Prefix([]byte("p/")), client.FromVersion(versions["p/2"])).expect("delete p/1", "put p/3 1", "mark")
		c.put("empty/1", "1")
		c.watch(c.db.Prefix([]byte("empty/")), client.FromVersion(0)).expect("put empty/1 1", "mark")

		version := c.put("grpc", "1")
		stream, err := pb.NewWatchServiceClient(c.dial(c.Endpoints()[0])).Watch(c.ctx, &pb.WatchRequest{
			Start: []byte("grpc"), End: []byte("grpc\x00"), From: &pb.WatchRequest_Version{Version: versions["grpc"]},
		})
		c.check(err)
		if resp, err := stream.Recv(); err != nil || len(resp.Events) != 1 || resp.Events[0].Version != version {
			t.Errorf("a gRPC client gets %v, want the put of version %d: %v", resp, version, err)
		}
	})
}

func TestAWatchFromAReadIsLostIfOnlyTheLaterChangesAreKept(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 256 << 10
		c := start(t, 1, withHistory(limit))
		c.put("p/1", "0")
		key, prefix := c.put("a", "0"), c.put("p/2", "0")
		c.put("a", "1")
		c.put("absent", "1")
		c.delete("p/1")
		outliveRecentChanges()
		c.put("a", "2")
		c.put("absent", "2")
		c.put("p/2", "1")
		c.fromVersion("a", key).expect("lost")
		c.fromVersion("absent", 0).expect("lost")
		c.watch(c.db.Prefix([]byte("p/")), client.FromVersion(prefix)).expect("lost")

		key = c.put("b", "0")
		c.put("b", "1")
		for range 16 {
			c.put("c", strings.Repeat("x", limit/32))
			if n := testutil.Sum(c.t, c.Nodes()[0].Metrics(), "shardd_watch_recent_bytes"); n == 0 || n > limit/4 {
				t.Fatalf("%.0f bytes of recent changes, want up to %d", n, limit/4)
			}
		}
		c.put("b", "2")
		c.fromVersion("b", key).expect("lost")

		key = c.put("d", "0")
		c.put("d", strings.Repeat("x", limit)) // too large to keep
		next := c.put("d", "2")
		c.fromVersion("d", key).expect("lost")
		c.put("d", "3")
		c.fromVersion("d", next).expect("put d 3")

		key = c.put("e", "0")
		c.put("e", "1")
		c.Nodes()[0].Stop(t)
		c.Nodes()[0].Restart(t)
		c.put("e", "2")
		c.fromVersion("e", key).expect("lost")
	})
}

func TestAWatchFromAReadSurvivesARestartBeforeAndASplitAndACrashAfter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 3)
		version := c.put("k", "0")
		c.put("a", "later")
		for _, n := range c.Nodes() {
			n.Stop(t)
			n.Restart(t)
			c.put("a", "later")
		}
		outliveRecentChanges()
		c.put("k", "1")
		c.Split(t, []byte("f"))
		c.put("k", "2")
		c.Leader(t, []byte("k")).Crash(t)
		c.fromVersion("k", version).expect("put k 1", "put k 2", "mark")
	})
}

func TestRecentChangesThatFillSeveralResponsesComeOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1, withHistory(16<<20))
		version := c.put("a", "0")
		var want []string
		for i := range 24 {
			c.put("a", fmt.Sprintf("%08d%s", i, make([]byte, 40<<10)))
			want = append(want, fmt.Sprintf("put a %08d", i))
		}
		w := c.watch(c.db.Prefix([]byte("a")), client.FromVersion(version))
		w.expect(want[0])
		c.put("a", "last")
		w.expect(append(want[1:], "put a last", "mark")...)
	})
}
