package node

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/node/internal/keyspace/catalog"
	"github.com/shardd/shardd/node/internal/keyspace/rows"
)

// startAtVersion4 starts one node with testKeyspace, in a cluster that nodes of the previous release could be part of.
func startAtVersion4(t *testing.T) *proc {
	p, dir := newProc(t, "p"), t.TempDir()
	p.made = func(n *Node) { n.versions.Supported.Greatest = clusterversion.V4 }
	p.tune = func(cfg *Config) { cfg.Settings.UpgradeSettle, cfg.Settings.Backup.Dir = time.Second, dir }
	initAll(t, p.start(), []*proc{p}, 1)
	settled(t, p, 1)
	if err := p.member().keyspaceManager().Create(testContext(t), testKeyspace, catalog.Limits{}); err != nil {
		t.Fatal(err)
	}
	return p
}

func (p *proc) putInKeyspace(key string) {
	p.t.Helper()
	if _, err := p.member().keyspaces.Put(testContext(p.t), testKeyspace, &etcdpb.PutRequest{Key: []byte(key)}); err != nil {
		p.t.Fatal(err)
	}
}

func TestRevisionsRiseOverRestoresDuringAnUpgrade(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startAtVersion4(t)
		p.putInKeyspace("a")
		p.backUpAll("b")
		old := p.Clock.Wall().UnixMicro() // where the previous release would have continued the keyspace
		time.Sleep(time.Second)
		p.dropKeyspace(testKeyspace)
		during := p.mustRestore(ofKeyspace("b")).Keyspaces[0].Revision
		p.dropKeyspace(testKeyspace)
		p.upgrade()
		reached(t, []*proc{p}, clusterversion.Latest)
		if after := p.mustRestore(ofKeyspace("b")).Keyspaces[0].Revision; during <= old || after <= during {
			t.Errorf("revision %d is followed by %d during the upgrade, and by %d after it", old, during, after)
		}
	})
}

func TestChangesHaveWallTimesDuringAnUpgrade(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startAtVersion4(t)
		p.putInKeyspace("a")
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		p.start().ready()
		before := p.Clock.Wall().Unix()
		p.putInKeyspace("b")
		changes := inTables(p.rowsBelow(base.KeyspacePrefix(testKeyspace)), "x")
		if c, err := rows.DecodeChange(changes[len(changes)-1].Value); err != nil || c.Unix < before {
			t.Errorf("a change after %d has the time %d, %v", before, c.Unix, err)
		}
	})
}

func TestAKeyspaceGetsUsersOnlyOnceEveryNodeEnforcesThem(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startAtVersion4(t)
		addRole := func() error {
			_, err := p.member().keyspaces.ChangeUsers(testContext(t), testKeyspace, &etcdpb.AuthRoleAddRequest{Name: "r"})
			return err
		}
		wantPortError(t, "at version 4", addRole(), codes.FailedPrecondition, "needs cluster version 5")
		p.upgrade()
		reached(t, []*proc{p}, clusterversion.Latest)
		if err := addRole(); err != nil {
			t.Error(err)
		}
	})
}
