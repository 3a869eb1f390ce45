package main

import (
	"archive/zip"
	"context"
	"encoding/binary"
	"io/fs"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/wire"
)

// leaveLocks prepares a part in the only user shard of a single node, as a coordinator would that then hangs.
func leaveLocks(at site, addr string, steps ...wire.Sub) {
	t := at.t
	t.Helper()
	part := wire.Participant{ID: wire.TxnID{15: 0xab}, RecoveryTimeout: time.Hour, Coordinator: 1, Client: "192.0.2.7:4711",
		Spans: []wire.Span{{Start: base.UserStart(), End: base.UserEnd()}}}
	binary.BigEndian.PutUint64(part.ID[:], wire.TimestampAt(time.Now().Add(-time.Minute)))
	for _, s := range steps {
		part.Steps = s.Append(part.Steps)
	}
	cc, err := grpc.NewClient("passthrough:///"+addr, append(rpc.DialOptions(), grpc.WithContextDialer(at.Dial))...)
	if err != nil {
		t.Fatal(err)
	}
	defer cc.Close()
	s, err := rpc.OpenBatch(t.Context(), cc, rpc.ClassNode)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	op := wire.Op{Code: wire.OpPrepare, Shard: 2, Version: 1, Req: 1, Timeout: 60_000, Key: base.UserStart(), Value: part.Encode()}
	if err := s.Send(op.Append(rpc.GetBuffer(op.Size()))); err != nil {
		t.Fatal(err)
	}
	var resp wire.Response
	frame, err := s.Recv()
	if err == nil {
		_, err = wire.DecodeResponse(frame, &resp)
	}
	if err != nil || resp.Code != wire.OK {
		t.Fatalf("prepare: %s %q, %v", resp.Code, resp.Payload, err)
	}
}

func TestLocksAreShownWithWhoWaits(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		addr := s.startNodes(1)[0]
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		await := func(want string, args ...string) {
			t.Helper()
			for tick := time.Tick(pollInterval); ; <-tick {
				code, out, errOut := s.execute(addr, append(args, "--timeout=1m")...)
				if code == 0 && regexp.MustCompile(want).MatchString(out) {
					return
				}
				if ctx.Err() != nil {
					t.Fatalf("%v: exit code %d, want %s in\n%s%s", args, code, want, out, errOut)
				}
			}
		}
		await("1 shard\n", "init", "--shards=1")
		await("version", "put", "other", "1")
		await("^no key is locked", "locks")
		key := func(s string) []byte { return base.UserKey([]byte("secret" + s)) }
		leaveLocks(s, addr, wire.Sub{Code: wire.OpCheckAbsent, Key: key("/a")}, wire.Sub{Code: wire.OpPut, Key: key("/a")},
			wire.Sub{Code: wire.OpCheckAbsent, Key: key("\x1b")}, wire.Sub{Code: wire.OpDeleteRange, Key: key("/x"), Value: base.UserEnd()})
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			s.execute(addr, "get", "secret/a", "--timeout=2m") // until the test ends
		}()
		t.Cleanup(func() { <-ended })

		const held = `s2 +held +\dm\S* +0{14}ab +n1 +192.0.2.7:4711 +exclusive +`
		await(held+`secret/a\n +exclusive +secret/x \.\. last\n +shared +"secret\\x1b"\n`+
			`s2 +get waits +\S+ +0{14}ab +- +- +shared +secret/a\n(?s:.*)without a quorum`, "locks")
		await("There are more", "locks", "--limit=1")
		await("^no key is locked", "locks", "s1")
		await(`\nlocks\n.*\n  `+held+`secret/x \.\. last\n\n`, "why", "key", "z")
		await(`\nlocks\n  no key is locked`, "why", "key", "other")
		await(`"key": "secret/a"`, "why", "s2", "-o=json")

		name := filepath.Join(t.TempDir(), "debug.zip")
		await("files", "debug", "zip", name)
		z, err := zip.OpenReader(name)
		if err != nil {
			t.Fatal(err)
		}
		defer z.Close()
		if b, err := fs.ReadFile(z, "locks.json"); !strings.Contains(string(b), "00ab") || strings.Contains(string(b), "secret") {
			t.Errorf("locks.json: %s, %v", b, err)
		}
	})
}
