package main

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
)

func TestReclaimGivesSpaceBackAndNamesTheNodesThatFail(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		addrs := s.startNodes(3)
		run := func(want int, args ...string) (stdout, stderr string) {
			t.Helper()
			code, stdout, stderr := s.execute(addrs[0], args...)
			if code != want {
				t.Fatalf("%.20q: exit code %d, want %d: %s%s", args, code, want, stdout, stderr)
			}
			return stdout, stderr
		}
		run(0, append([]string{"init"}, addrs...)...)
		const rows, size = 10, 32 << 10
		for i := range rows {
			value := make([]byte, size)
			_, _ = rand.NewChaCha8([32]byte{byte(i)}).Read(value) // never fails
			run(0, "put", fmt.Sprint("k", i), fmt.Sprintf("%x", value))
		}
		stdout, stderr := run(0, "nodes", "reclaim")
		if strings.Count(stdout, "done") != 3 || !strings.Contains(stderr, "n2: ") {
			t.Errorf("the table is\n%sand the progress\n%s", stdout, stderr)
		}
		for i := range rows {
			run(0, "del", fmt.Sprint("k", i))
		}
		stdout, stderr = run(0, "nodes", "reclaim", "n2", "-o", "json")
		var out []struct {
			Node      string
			Reclaimed uint64 `json:"reclaimed_bytes"`
		}
		if err := json.Unmarshal([]byte(stdout), &out); err != nil || stderr != "" || len(out) != 1 || out[0].Node != "n2" ||
			out[0].Reclaimed < rows*size*9/10 {
			t.Errorf("%v: %s%s", err, stdout, stderr)
		}

		run(cli.ExitNotFound, "nodes", "reclaim", "n9")
		if err := s.Machines()[2].Stop(); err != nil {
			t.Fatal(err)
		}
		stdout, stderr = run(cli.ExitUnreachable, "nodes", "reclaim")
		if strings.Count(stdout, "done") != 2 || !strings.Contains(stderr, "1 of 3 nodes have not finished: n3: ") {
			t.Errorf("with a node down: %s%s", stdout, stderr)
		}
	})
}
