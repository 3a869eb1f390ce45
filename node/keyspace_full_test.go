package node

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

func (p *etcdProc) setKeyspaceLimits(limits *pb.KeyspaceLimits) {
	p.t.Helper()
	if _, err := p.keyspaces().Configure(testContext(p.t), testKeyspace, limits); err != nil {
		p.t.Fatal(err)
	}
}

func (p *etcdProc) tryPut(key, value string) error {
	_, err := p.Put(testContext(p.t), &etcdpb.PutRequest{Key: []byte(key), Value: []byte(value)})
	return err
}

// wantNoSpace checks that the port accepts or rejects new data, and that each of its reports says the same.
func (p *etcdProc) wantNoSpace(want bool) {
	t, ctx := p.t, testContext(p.t)
	t.Helper()
	status, err := p.Status(ctx, &etcdpb.StatusRequest{})
	if err != nil || strings.Contains(fmt.Sprint(status.Errors), "NOSPACE") != want {
		t.Errorf("%s: the status is %v, %v", p.name, status, err)
	}
	if list, err := p.Alarm(ctx, &etcdpb.AlarmRequest{}); err != nil || (len(list.Alarms) == 1) != want {
		t.Errorf("%s: the alarms are %v, %v", p.name, list, err)
	}
	health := sendHTTP(t, webClient(t, nil), "http://"+p.etcdAddr+"/health", nil)
	var refusal error
	if want {
		refusal = etcdpb.ErrNoSpace
		wantHTTP(t, health, http.StatusServiceUnavailable, "ALARM NOSPACE")
	} else {
		wantHTTP(t, health, http.StatusOK, `"true"`)
	}
	if _, err := p.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{TTL: 5}); !errors.Is(err, refusal) {
		t.Errorf("%s: a grant gets %v, want %v", p.name, err, refusal)
	}
	if err := p.tryPut("probe", ""); !errors.Is(err, refusal) {
		t.Errorf("%s: a put gets %v, want %v", p.name, err, refusal)
	}
}

func TestAKeyspaceThatIsFullOfHistoryRecoversWithoutARequest(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		for range 40 {
			p.mustPut("busy", strings.Repeat("v", 10_000), 0)
		}
		p.setKeyspaceLimits(&pb.KeyspaceLimits{QuotaBytes: new(int64(50_000))})
		time.Sleep(2 * time.Second)
		p.wantNoSpace(false)
	})
}

func TestAKeyspaceThatIsFullOfLiveKeysRecoversAfterADeletion(t *testing.T) {
	for _, value := range []string{"some value", ""} { // the tombstone of an empty value is as large as its version
		runInVirtualTime(t, fmt.Sprintf("%d bytes", len(value)), func(t *testing.T) {
			p := startEtcd(t, 1, nil)[0]
			p.putMany(300, func(i int) string { return fmt.Sprint("key", i) }, value, 0)
			p.setKeyspaceLimits(&pb.KeyspaceLimits{QuotaBytes: new(p.keyspaceInfo().Bytes - 100)})
			time.Sleep(2 * time.Second)
			p.wantNoSpace(true)
			if count, _ := p.countKeys(); count != 300 {
				t.Fatalf("%d keys are left", count)
			}
			if _, err := p.DeleteRange(testContext(t), &etcdpb.DeleteRangeRequest{Key: allKeys, RangeEnd: allKeys}); err != nil {
				t.Fatal(err)
			}
			time.Sleep(2 * time.Second)
			p.mustPut("compact_rev_key", "1", 0)
			time.Sleep(2 * time.Second)
			p.wantNoSpace(false)
		})
	}
}

// The disks of the tests below are low under 64 MiB, and critical under 16 MiB.
func smallDiskLimits(c *Config) { c.Settings.LowSpaceBytes = 64 << 20 }

func setFreeSpace(ps []*etcdProc, free uint64, level engine.SpaceLevel) {
	for _, p := range ps {
		p.Disk().SetFree(free)
	}
	time.Sleep(2 * time.Second) // the stores measure their disks once a second
	for _, p := range ps {
		p.level(level, ps[0].proc)
	}
}

func TestAKeyspaceOnAFullDiskSaysSoAndStillMakesRoom(t *testing.T) {
	for _, c := range []struct {
		name  string
		nodes int
		full  int
		free  uint64
		level engine.SpaceLevel
		split bool
	}{
		{"one low disk", 1, 1, 40 << 20, engine.SpaceLow, false},
		{"two critical disks of three", 3, 2, 14 << 20, engine.SpaceCritical, false},
		{"four shards and a node without replicas", 4, 4, 40 << 20, engine.SpaceLow, true},
	} {
		runInVirtualTime(t, c.name, func(t *testing.T) {
			ps := startEtcd(t, c.nodes, smallDiskLimits)
			p := ps[len(ps)-1]
			if c.split {
				splitKeyspace(t, ps)
			}
			p.putMany(200, func(i int) string { return fmt.Sprint("old", i) }, strings.Repeat("v", 1000), 0)
			revoked, long, dead := p.mustGrant(200), p.mustGrant(1000), p.mustGrant(30)
			p.mustPut("revoked", "", revoked)
			p.mustPut("lock", "holder", dead)
			setFreeSpace(ps[:c.full], c.free, c.level)
			for _, p := range ps {
				p.wantNoSpace(true)
			}
			ctx := testContext(t)
			_, err := p.Alarm(ctx, &etcdpb.AlarmRequest{Action: etcdpb.AlarmRequest_DEACTIVATE, Alarm: etcdpb.AlarmType_NOSPACE})
			wantPortError(t, "disarm", err, codes.FailedPrecondition, "disks")
			shown, err := p.keyspaceAdmin().DescribeKeyspace(ctx, &pb.DescribeKeyspaceRequest{Name: testKeyspace})
			if found := keyspaceFindings(ps...); err != nil || !strings.Contains(shown.Keyspace.Problem, "disks") ||
				!strings.HasPrefix(found, "false: ") || !strings.Contains(found, "disks") {
				t.Errorf("the keyspace is shown as %v, %v, and the health check says %q", shown, err, found)
			}

			if resp, err := p.keyspaces().LeaseRenew(ctx, testKeyspace, &etcdpb.LeaseKeepAliveRequest{ID: long}); err != nil || resp.TTL != 1000 {
				t.Errorf("renew a long lease: %v, %v", resp, err)
			}
			if _, err := p.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: []byte("old"), RangeEnd: []byte("ole")}); err != nil {
				t.Fatal(err)
			}
			if _, err := p.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: revoked}); err != nil {
				t.Fatal(err)
			}
			time.Sleep(35 * time.Second)
			count, revision := p.countKeys()
			if count != 0 {
				t.Errorf("%d keys are left after the lease has expired", count)
			}
			if _, err := p.Compact(testContext(t), &etcdpb.CompactionRequest{Revision: revision, Physical: true}); err != nil {
				t.Fatal(err)
			}
			if rows := p.rowsByTable(); rows["v"] != 1 {
				t.Errorf("the rows after the compaction are %v", rows)
			}

			setFreeSpace(ps, 1<<40, engine.SpaceOK)
			for _, p := range ps {
				p.wantNoSpace(false)
			}
		})
	}
}

func TestAPutOnAFullDiskDoesNotFailTheRestOfItsGroup(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 1, smallDiskLimits)
		p := ps[0]
		p.putMany(50, func(i int) string { return fmt.Sprint("key", i) }, "v", 0)
		setFreeSpace(ps, 40<<20, engine.SpaceLow)
		var clients sync.WaitGroup
		ctx := testContext(t)
		for i := range 50 {
			key := fmt.Append(nil, "key", i)
			clients.Go(func() {
				if resp, err := p.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: key}); err != nil || resp.Deleted != 1 {
					t.Errorf("delete %s: %v, %v", key, resp, err)
				}
			})
			clients.Go(func() {
				if _, err := p.Put(ctx, &etcdpb.PutRequest{Key: key}); !errors.Is(err, etcdpb.ErrNoSpace) {
					t.Errorf("put %s: %v", key, err)
				}
			})
		}
		clients.Wait()
	})
}

func TestANewTermOnAFullDiskEndsLeasesAndCompletesLargeDeletions(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 1, smallDiskLimits)
		p := ps[0]
		p.putMany(300, func(i int) string { return fmt.Sprintf("%03000d", i) }, "", p.mustGrant(10)) // too many bytes for one batch
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		p.Disk().SetFree(60 << 20)
		p.start()
		eventually(t, "the lease ends", func(context.Context) error {
			if count, _ := p.countKeys(); count > 0 {
				return fmt.Errorf("%d keys are left", count)
			}
			return nil
		})
		p.wantNoSpace(true)
	})
}

func TestTombstonesLeaveTheLastOfADiskAlone(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 1, smallDiskLimits)
		p, ctx := ps[0], testContext(t)
		p.mustPut("k", "1", 0)
		revision := p.mustPut("k", "2", p.mustGrant(5))
		setFreeSpace(ps, 7<<20, engine.SpaceCritical)
		time.Sleep(5 * time.Second) // from now on the expiry fails again and again
		if _, err := p.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: []byte("k")}); !errors.Is(err, etcdpb.ErrNoSpace) {
			t.Errorf("a deletion gets %v", err)
		}
		if _, err := p.Compact(ctx, &etcdpb.CompactionRequest{Revision: revision, Physical: true}); err != nil {
			t.Errorf("a compaction gets %v", err)
		}
		if count, _ := p.countKeys(); count != 1 || p.rowsByTable()["v"] != 1 {
			t.Errorf("%d keys and the rows %v are left", count, p.rowsByTable())
		}
		setFreeSpace(ps, 40<<20, engine.SpaceLow)
		if count, _ := p.countKeys(); count != 0 {
			t.Error("the lease has not ended although there is room again")
		}
	})
}

func TestALargeDeletionOnAFullDiskBeginsOnlyIfAllOfItFits(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 1, smallDiskLimits)
		p, ctx := ps[0], testContext(t)
		p.putMany(300, func(i int) string { return fmt.Sprintf("%03000d", i) }, "", 0)
		setFreeSpace(ps, 15<<20, engine.SpaceCritical) // there is room for each batch, but not for all three rows of each key
		term, all := p.keyspaceInfo().Term, &etcdpb.DeleteRangeRequest{Key: allKeys, RangeEnd: allKeys}
		if _, err := p.DeleteRange(ctx, all); !errors.Is(err, etcdpb.ErrNoSpace) {
			t.Errorf("the deletion of all keys gets %v", err)
		}
		half := &etcdpb.DeleteRangeRequest{Key: allKeys, RangeEnd: fmt.Appendf(nil, "%03000d", 150)}
		if resp, err := p.DeleteRange(ctx, half); err != nil || resp.Deleted != 150 {
			t.Errorf("the deletion of half of the keys gets %v, %v", resp, err)
		}
		if now := p.keyspaceInfo().Term; now != term {
			t.Errorf("the term has changed from %d to %d, which prolongs all leases", term, now)
		}
	})
}

func TestAnUnboundPortReportsThatAllDisksAreFull(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 1, func(c *Config) {
			smallDiskLimits(c)
			c.Etcd.Keyspace = ""
		})
		web, url := webClient(t, nil), "http://"+ps[0].etcdAddr+"/health"
		wantHTTP(t, sendHTTP(t, web, url, nil), http.StatusOK, `"true"`)
		setFreeSpace(ps, 40<<20, engine.SpaceLow)
		wantHTTP(t, sendHTTP(t, web, url, nil), http.StatusServiceUnavailable, "ALARM NOSPACE")
		wantHTTP(t, sendHTTP(t, web, url+"?exclude=NOSPACE", nil), http.StatusOK, `"true"`)
	})
}
