package testcluster_test

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

func newNode(env testcluster.Env[*engine.FS]) (testcluster.Process, error) {
	return node.New(node.Config{
		DataDir: "data", FS: env.FS, Listen: env.Listen, Listener: env.Listener, Dial: env.Dial, Clock: env.Clock,
		Logger: slog.New(slog.DiscardHandler), Fatal: func(error) {},
		Settings: node.Settings{CacheBytes: 1 << 20, MemTableBytes: 1 << 20, ReserveBytes: -1},
	})
}

func TestNodesOutliveTheEndsOfTheirProcesses(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		c := testcluster.New(1, engine.NewMemFS)
		defer func() { testutil.Must(t, c.Close()) }()
		var addrs []string
		for _, name := range []string{"a", "b", "c"} {
			m := c.Add(name)
			testutil.Must(t, m.Start(newNode))
			addrs = append(addrs, m.Addr())
		}
		dial := grpc.WithContextDialer(c.Dial)
		a, err := admin.Open(addrs, dial)
		testutil.Must(t, err)
		defer a.Close()
		_, err = a.Init(t.Context(), addrs, nil)
		testutil.Must(t, err)
		db, err := client.Open(t.Context(), addrs, client.WithDialOptions(dial))
		testutil.Must(t, err)
		defer db.Close()

		for name, end := range map[string]func(*testcluster.Machine[*engine.FS]){
			"stop":  func(m *testcluster.Machine[*engine.FS]) { testutil.Must(t, m.Stop()) },
			"kill":  func(m *testcluster.Machine[*engine.FS]) { testutil.Must(t, m.Kill()) },
			"crash": func(m *testcluster.Machine[*engine.FS]) { _ = m.Crash(50, 1) },
		} {
			_, err := db.All().Put(t.Context(), []byte("key"), []byte(name))
			testutil.Must(t, err)
			for _, m := range c.Machines() {
				end(m)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			if _, err := db.All().Get(ctx, []byte("key")); !errors.Is(err, client.ErrUnavailable) {
				t.Errorf("%s: a read without nodes: %v", name, err)
			}
			cancel()
			for _, m := range c.Machines() {
				testutil.Must(t, m.Start(newNode))
			}
			if v, err := db.All().Get(t.Context(), []byte("key")); err != nil || string(v.Bytes) != name {
				t.Errorf("%s: read %q: %v", name, v.Bytes, err)
			}
		}
	})
}

func TestVirtualTimeIsRecognized(t *testing.T) {
	if testcluster.InVirtualTime() {
		t.Error("the real clock counts as virtual")
	}
	testcluster.Run(t, func(t *testing.T) {
		if !testcluster.InVirtualTime() {
			t.Error("the virtual clock counts as real")
		}
	})
}

func TestAJumpOfTheWallClockLeavesBootTimeAlone(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		clock := testcluster.New(1, engine.NewMemFS).Add("a").Clock
		boot, wall := clock.Boot(), clock.Wall()
		clock.SetOffset(-time.Hour)
		time.Sleep(time.Minute)
		if b, w := clock.Boot()-boot, clock.Wall().Sub(wall); b != time.Minute || w != -59*time.Minute {
			t.Errorf("boot time has moved by %s and wall time by %s", b, w)
		}
	})
}
