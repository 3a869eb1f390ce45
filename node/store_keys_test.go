package node

import (
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestANodeWithoutAKeyEntersAnEncryptedClusterOnlyOnPurpose(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		keys := testutil.WriteFile(t, filepath.Join(t.TempDir(), "keys"), strings.Repeat("1", 64))
		start := func(name, keyFile string, join ...*proc) *proc {
			p := newProc(t, name)
			p.join, p.tune = addrs(join), func(c *Config) { c.Settings.StoreKeyFile = keyFile }
			return p.start()
		}
		wantRefusal := func(what string, keyless *proc, err error) {
			t.Helper()
			if err == nil || !strings.Contains(err.Error(), keyless.Addr()+" has no key") || !strings.Contains(err.Error(), "store-key-file: none") {
				t.Fatalf("%s: %v", what, err)
			}
		}
		first, ps, last := start("first", ""), []*proc{start("a", keys), start("b", keys)}, start("last", "")
		for _, keyless := range []*proc{first, last} { // the first would be the founder
			_, err := ps[0].admin().Init(testContext(t), &pb.InitRequest{Nodes: append(addrs(ps), keyless.Addr())})
			wantRefusal("init", keyless, err)
		}
		initAll(t, ps[0], ps, 1)

		forgetful := start("forgetful", "", ps[0])
		wantRefusal("join", forgetful, forgetful.Wait())
		if nodes := testutil.Result(ps[0].admin().ListNodes(testContext(t), &pb.ListNodesRequest{}))(t).Nodes; len(nodes) != 2 {
			t.Errorf("the members after the refusal are %v", nodes)
		}
		start("keyed", keys, ps[0]).ready()
		start("clear", keyfile.None, ps[0]).ready()
		start("another", "", ps[0]).ready() // the cluster is no longer an encrypted one
	})
}
