package keyspace_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
	"github.com/shardd/shardd/node/testkeyspace"
)

// enableTenants enables authentication with users who each have the keys below their name.
func enableTenants(f *testkeyspace.Fixture, names ...string) {
	change := func(req users.Request) { testutil.Result(f.Service.ChangeUsers(f.Ctx, testKeyspace, req))(f.T) }
	for _, name := range append(names, "root") {
		change(&etcdpb.AuthRoleAddRequest{Name: name})
		change(&etcdpb.AuthRoleGrantPermissionRequest{
			Name: name, Perm: &etcdpb.Permission{PermType: etcdpb.Permission_READWRITE, Key: []byte(name + "/"), RangeEnd: []byte(name + "0")},
		})
		change(&etcdpb.AuthUserAddRequest{Name: name, Options: &etcdpb.UserAddOptions{NoPassword: true}})
		change(&etcdpb.AuthUserGrantRoleRequest{User: name, Role: name})
	}
	change(&etcdpb.AuthEnableRequest{})
}

func as(f *testkeyspace.Fixture, user string) context.Context {
	return users.WithCaller(budget.WithOwner(f.Ctx, user), &pb.KeyspaceCaller{CertificateName: user, NeedsUser: true})
}

// newTerm makes the service forget all that it has not stored.
func newTerm(f *testkeyspace.Fixture) {
	found := testutil.Result(f.Service.Catalog().Locate(f.Ctx, testKeyspace))(f.T)
	f.Service.Deleted(testKeyspace, found.Rows.Prefix)
}

func TestOneTenantLeavesLeasesForAnother(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		f.Service.EnableUserShares()
		f.Service.SetMaxLeases(16)
		enableTenants(f, "blue", "red")
		id := int64(0)
		wantGrants := func(user string, want int) {
			t.Helper()
			for i := range want + 1 {
				id++
				_, err := f.Service.LeaseGrant(as(f, user), testKeyspace, &etcdpb.LeaseGrantRequest{ID: id, TTL: 3600})
				if (err == nil) != (i < want) || err != nil && !strings.Contains(err.Error(), "its share") {
					t.Fatalf("%s has room for %d leases, and grant %d returns %v", user, want, i+1, err)
				}
			}
		}
		wantGrants("blue", 12)
		testutil.Result(f.Service.RenewLeases(as(f, "red"), testKeyspace, []int64{1, 2, 3, 4, 5, 6}))(t)
		newTerm(f)
		wantGrants("blue", 0)
		testutil.Result(f.Service.LeaseRevoke(f.Ctx, testKeyspace, &etcdpb.LeaseRevokeRequest{ID: 1}))(t)
		wantGrants("blue", 1)
		wantGrants("red", 3)
	})
}

func TestRootAndPrincipalsWithAGrantMayUseAllLeases(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		f.Service.EnableUserShares()
		enableTenants(f)
		for i, ctx := range []context.Context{as(f, "root"), budget.WithOwner(f.Ctx, "kube")} {
			f.Service.SetMaxLeases(16 * (i + 1))
			for range 16 {
				testutil.Result(f.Service.LeaseGrant(ctx, testKeyspace, &etcdpb.LeaseGrantRequest{TTL: 3600}))(t)
			}
		}
	})
}

// percent is a hundredth of the quota in the tests below.
const percent = 20_000

// putPercent puts a key that takes a hundredth of the quota.
func putPercent(f *testkeyspace.Fixture, user string, i int) error {
	key := fmt.Appendf(nil, "%s/%03d", user, i)
	_, err := f.Service.Put(as(f, user), testKeyspace, &etcdpb.PutRequest{Key: key, Value: make([]byte, percent-rows.StoredSize(key, 0))})
	return err
}

// wantRoom checks that a user can put the keys from first up to end, but no further one.
func wantRoom(f *testkeyspace.Fixture, user string, first, end int) {
	f.T.Helper()
	for i := first; i < end; i++ {
		f.Must(putPercent(f, user, i))
	}
	if err := putPercent(f, user, end); !errors.Is(err, etcdpb.ErrNoSpace) {
		f.T.Fatalf("key %d of %s: got %v, want no space", end, user, err)
	}
}

func TestOneTenantLeavesQuotaForAnother(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		f.SetLimits(&pb.KeyspaceLimits{QuotaBytes: new(int64(100 * percent))})
		f.Service.EnableUserShares()
		// These keys take 30 %, and more than one page of the count.
		f.PutMany(5000, func(i int) string { return fmt.Sprintf("a/%022d", i) }, "")
		enableTenants(f, "blue", "red")
		wantRoom(f, "blue", 0, 60)
		f.Must(putPercent(f, "blue", 0)) // it adds no live bytes
		f.Delete("blue/059", "blue0")
		newTerm(f)
		wantRoom(f, "blue", 59, 60)
		compact(f, f.Delete("blue/058", "blue0"))
		wantRoom(f, "blue", 58, 60)
		wantRoom(f, "red", 0, 7)
		f.Must(putPercent(f, "root", 0))
	})
}

func TestTheOnlyTenantGetsTheWholeQuota(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		f.SetLimits(&pb.KeyspaceLimits{QuotaBytes: new(int64(100 * percent))})
		f.Service.EnableUserShares()
		enableTenants(f, "blue")
		wantRoom(f, "blue", 0, 100)
	})
}

func TestATenantMayUseEverythingUnlessTheOperatorAsksForShares(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		f.SetLimits(&pb.KeyspaceLimits{QuotaBytes: new(int64(100 * percent))})
		f.Service.SetMaxLeases(16)
		enableTenants(f, "blue", "red")
		for range 16 {
			testutil.Result(f.Service.LeaseGrant(as(f, "blue"), testKeyspace, &etcdpb.LeaseGrantRequest{TTL: 3600}))(t)
		}
		wantRoom(f, "blue", 0, 100)
	})
}
