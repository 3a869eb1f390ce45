package main

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testcluster"
)

// These tests run commands whose premise is false.

func TestANodeThatIsCutOffDoesNotSpeakForTheCluster(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		addrs := s.startNodes(3)
		alone, majority := s.deskAt(addrs[0]), s.deskAt(addrs[1:]...)
		alone.want(0, "made", "init", addrs...)
		first, others := s.Machines()[0], s.Machines()[1:]
		for _, m := range others {
			s.Net.ChangeLink(first.Host, m.Host, func(l *memnet.Link) { l.Cut = true })
			s.Net.ChangeLink(m.Host, first.Host, func(l *memnet.Link) { l.Cut = true })
		}
		time.Sleep(20 * time.Second) // a plan needs replicas that have been without a leader for a while
		majority.want(0, "", "put paid yes")
		for _, command := range []string{"status", "nodes list", "why s2", "nodes remove n2 --dead --yes"} {
			if out := alone.want(cli.ExitUnreachable, "n1 (cannot reach|knows no leader).*cut off", command); strings.Contains(out, "quorum-loss") {
				t.Errorf("%s advises a recovery: %s", command, out)
			}
		}
		for _, command := range []string{"status", "nodes list"} {
			majority.want(0, "n1 .* down.*does not report to n[23]", command)
		}

		const recovery, phrase = "unsafe recover-quorum --failed n2,n3", "give up n2 n3 and recover 2 shards"
		alone.want(cli.ExitConflict, "n2 is alive.*n3 is alive.*Repair the network", recovery, "--confirm", phrase)
		if out := alone.want(cli.ExitConflict, "n2 is alive", recovery+" --dry-run -o json"); strings.Contains(out, phrase) {
			t.Errorf("a plan that cannot start has a phrase: %s", out)
		}
		s.forwardedTo(true, addrs[0]).want(0, "cannot check that the failed nodes are down.*n2 at.*n3 at", recovery+" --dry-run")
		s.forwardedTo(false, addrs[0]).want(0, `"unchecked"`, recovery+" --dry-run -o json")
		s.forwardedTo(true, addrs[0], addrs[2]).want(cli.ExitConflict, "n3 is alive", recovery, "--confirm", phrase)
		alone.want(0, "no recovery", "unsafe recover-quorum --status")
		majority.want(0, "yes", "get paid")

		// The operator is on the same side as n1.
		cutOperator := func(cut bool) {
			for _, m := range others {
				s.Net.ChangeLink(s.Clients, m.Host, func(l *memnet.Link) { l.Cut = cut })
			}
		}
		cutOperator(true)
		alone.want(0, "cannot check that the failed nodes are down.*may be cut off from it too", recovery+" --dry-run")
		cutOperator(false)

		// Now they are lost, and their addresses belong to n1 and n2 of another cluster.
		for _, m := range others {
			if err := m.Kill(); err != nil {
				t.Fatal(err)
			}
			heir := s.Add(m.String() + "-heir")
			heir.SetAddr(m.Addr())
			s.Net.ChangeLink(first.Host, heir.Host, func(l *memnet.Link) { l.Cut = true })
			s.start(heir)
		}
		majority.want(0, "made", "init", addrs[1:]...)
		alone.want(0, "^permanently lost.*recovered 2 of 2", recovery, "--confirm", phrase)
	})
}

func TestInitNamesTheNodeThatDoesNotRespond(t *testing.T) {
	for _, silent := range []int{0, 2} {
		for _, timeout := range []string{"stopped", "10s", "8s"} { // the shorter timeout ends before all nodes were asked
			testcluster.Run(t, func(t *testing.T) {
				s := newSite(t)
				addrs := s.startNodes(3)
				if err := s.Machines()[silent].Stop(); err != nil {
					t.Fatal(err)
				}
				args := append([]string{"init"}, addrs...)
				if timeout != "stopped" {
					frozen, err := s.Clients.Listen(addrs[silent])
					if err != nil {
						t.Fatal(err)
					}
					defer frozen.Close()
					args = append(args, "--timeout", timeout)
				}
				code, _, stderr := s.execute(addrs[0], args...)
				if code == 0 || !strings.Contains(stderr, "node "+addrs[silent]+" does not respond") || strings.Contains(stderr, "shardctl init") {
					t.Errorf("node %d, %s: exit code %d: %s", silent, timeout, code, stderr)
				}
			})
		}
	}
}

func TestInitMakesNoSecondClusterOfAnEmptyEndpoint(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		addrs := s.startNodes(2)
		d := s.deskAt(addrs...)
		d.want(0, "made", "init", addrs[1])
		d.want(cli.ExitConflict, "--join "+addrs[1], "init")
		d.want(0, "1 of 1 up", "status")
		s.deskAt(addrs[0]).want(cli.ExitUnhealthy, "belongs to no cluster.*--join.*Only if there is no cluster yet", "status")
	})
}

func TestResumingAnExportSparesOtherFiles(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s, v := newSite(t), vault{t: t, dir: t.TempDir()}
		d := s.deskAt(s.startNodes(1)...)
		d.want(0, "made", "init")
		for _, text := range []string{"a token without a line end", `{"keys": [1, 2]}`, "a line\n"} {
			file := v.file("other.partial", text)
			d.want(cli.ExitUsage, "exists", "export --resume --no-snapshot", file)
			d.want(cli.ExitUsage, "does not end with an exported row", "export --resume", strings.TrimSuffix(file, ".partial"))
			if got, _ := os.ReadFile(file); string(got) != text {
				t.Errorf("%q has become %q", text, got)
			}
		}
		for i, torn := range []string{`{"k`, `{"key":"a","va`, `{"key_base64":"`} {
			d.want(0, "exported 0 rows", "export --resume", strings.TrimSuffix(v.file(fmt.Sprint(i, ".partial"), torn), ".partial"))
		}
	})
}
