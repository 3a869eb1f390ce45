package users

import (
	"context"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/bcrypt"
	"pgregory.net/rapid"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/keyspace/rows"
)

func sample(t *testing.T) *Table {
	table, err := New(&pb.KeyspaceUsers{
		Enabled: true, Revision: 2, Version: 3, TokenKey: []byte(strings.Repeat("k", tokenKeyBytes)),
		Users: []*pb.KeyspaceUser{
			{Name: "a", PasswordHash: []byte("h"), Roles: []string{"r"}, PasswordVersion: 1}, {Name: "b", NoPassword: true},
		},
		Roles: []*pb.KeyspaceRole{{Name: "r", Permissions: []*pb.KeyspacePermission{{Type: 2, Key: []byte("k"), RangeEnd: []byte("l")}}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	return table
}

// Backups hold the row, and clients hold tokens over an upgrade.
func TestTheRowAndTheTokensAreStable(t *testing.T) {
	row, err := hex.DecodeString("08011002" + "1a0b0a01611201682201722801" + "1a050a01621801" + "220d0a0172120808021201" + "6b1a016c" + "2803" +
		"3220" + strings.Repeat("6b", tokenKeyBytes))
	if err != nil {
		t.Fatal(err)
	}
	table, err := Decode(row)
	if err != nil || table.Stored().String() != sample(t).Stored().String() {
		t.Fatalf("decoded %x as %v, %v", row, table, err)
	}
	const want = "user.YaXBW8gLnui5BvCTjgZ7AmUJ7l97rFFfqXymeP4UzO8AAAAAAAAR-GE"
	if got := table.NewToken(Scope{"test", 7}, table.users["a"], time.Unix(1000, 0)); got != want {
		t.Errorf("the token is %s, want %s", got, want)
	}
	for cut := range len(row) {
		if _, err := Decode(row[:cut]); !rows.IsDamage(err) {
			t.Errorf("a row of %d bytes: %v", cut, err)
		}
	}
}

func TestATokenIsValidOnlyUnchangedAndInItsKeyspace(t *testing.T) {
	table, scope, now := sample(t), Scope{"test", 7}, time.Unix(1000, 0)
	token := table.NewToken(scope, table.users["a"], now)
	identify := func(in Scope, token string) error {
		_, err := table.Identify(in, &pb.KeyspaceCaller{Token: token, CertificateName: "b"})
		return err
	}
	if err := identify(scope, token); err != nil || !IsCurrent(token, now.Add(TokenTTL-time.Second)) || IsCurrent(token, now.Add(TokenTTL)) {
		t.Errorf("the token does not last exactly for its TTL: %v", err)
	}
	errs := []error{identify(Scope{"other", 7}, token), identify(Scope{"test", 8}, token)}
	raw, _ := base64.RawURLEncoding.DecodeString(token[len(tokenPrefix):])
	for i := range raw {
		raw[i] ^= 3 // in the last byte, that turns a into b
		errs = append(errs, identify(scope, tokenPrefix+base64.RawURLEncoding.EncodeToString(raw)), identify(scope, token[:i+1]))
		raw[i] ^= 3
	}
	for i, err := range errs {
		if err != etcdpb.ErrInvalidAuthToken {
			t.Errorf("case %d: %v", i, err)
		}
	}
}

func TestARangeIsPermittedIfEachOfItsKeysIs(t *testing.T) {
	bounds := rapid.SampledFrom([]string{"\x00", "a", "a\x00", "ab", "b", "c", "d"})
	ranges := rapid.Custom(func(t *rapid.T) rows.KeyRange {
		return rows.KeyRange{Key: []byte(bounds.Draw(t, "key")), End: []byte(rapid.OneOf(bounds, rapid.Just("")).Draw(t, "end"))}
	})
	// There is a key at each bound, just after it, and between any two bounds.
	var keys [][]byte
	for _, bound := range []string{"\x00", "a", "a\x00", "ab", "b", "c", "d"} {
		keys = append(keys, []byte(bound), []byte(bound+"\x00"))
	}
	rapid.Check(seeds.Rapid(t), func(t *rapid.T) {
		stored := &pb.KeyspaceUsers{Users: []*pb.KeyspaceUser{{Name: "u", Roles: []string{"0", "1"}}}}
		readable := map[string]bool{}
		for i := range 3 { // the user lacks the last role
			role := &pb.KeyspaceRole{Name: fmt.Sprint(i)}
			for _, r := range rapid.SliceOfN(ranges, 0, 4).Draw(t, "permissions") {
				kind := rapid.Int32Range(0, 3).Draw(t, "type")
				role.Permissions = append(role.Permissions, &pb.KeyspacePermission{Type: kind, Key: r.Key, RangeEnd: r.End})
				for _, key := range keys {
					readable[string(key)] = readable[string(key)] || i < 2 && kind%2 == 0 && r.Contains(key)
				}
			}
			stored.Roles = append(stored.Roles, role)
		}
		table, err := New(stored)
		if err != nil {
			t.Fatal(err)
		}
		asked := ranges.Draw(t, "request")
		want := readable[string(asked.Key)]
		for _, key := range keys {
			want = want && (readable[string(key)] || !asked.Contains(key))
		}
		if err := table.users["u"].Check(&etcdpb.RangeRequest{Key: asked.Key, RangeEnd: asked.End}); (err == nil) != want {
			t.Fatalf("got %v, want permitted: %t", err, want)
		}
	})
}

func TestATransactionNeedsThePermissionsOfAllItsParts(t *testing.T) {
	stored := sample(t).Stored()
	stored.Roles[0].Permissions = []*pb.KeyspacePermission{{Type: 0, Key: []byte("r")}, {Type: 1, Key: []byte("w")}}
	table, err := New(stored)
	if err != nil {
		t.Fatal(err)
	}
	get := func(key string) *etcdpb.RequestOp {
		return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: &etcdpb.RangeRequest{Key: []byte(key)}}}
	}
	put := func(key string, prevKV bool) *etcdpb.RequestOp {
		return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte(key), PrevKv: prevKV}}}
	}
	del := func(key string, prevKV bool) *etcdpb.RequestOp {
		d := &etcdpb.DeleteRangeRequest{Key: []byte(key), PrevKv: prevKV}
		return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: d}}
	}
	nest := func(t *etcdpb.TxnRequest) *etcdpb.RequestOp {
		return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: t}}
	}
	compare := func(key string) *etcdpb.RequestOp {
		return nest(&etcdpb.TxnRequest{Compare: []*etcdpb.Compare{{Key: []byte(key)}}})
	}
	for op, permitted := range map[*etcdpb.RequestOp]bool{
		get("r"): true, get("w"): false, compare("r"): true, compare("w"): false,
		put("w", false): true, put("w", true): false, put("r", false): false,
		del("w", false): true, del("w", true): false, del("r", true): false,
	} {
		ops := []*etcdpb.RequestOp{get("r"), op}
		for _, txn := range []*etcdpb.TxnRequest{
			{Success: ops}, {Failure: ops}, {Failure: []*etcdpb.RequestOp{nest(&etcdpb.TxnRequest{Success: ops})}},
		} {
			if err := table.users["a"].Check(txn); (err == nil) != permitted {
				t.Errorf("%v: %v", txn, err)
			}
		}
	}
}

func TestChangesHaveTheErrorsAndRevisionsOfEtcd(t *testing.T) {
	grant := func(key, end string) Request {
		return &etcdpb.AuthRoleGrantPermissionRequest{Name: "r", Perm: &etcdpb.Permission{Key: []byte(key), RangeEnd: []byte(end)}}
	}
	table := None()
	for _, step := range []struct {
		req      Request
		err      error
		revision uint64
	}{
		{&etcdpb.AuthDisableRequest{}, nil, 1},
		{&etcdpb.AuthEnableRequest{}, etcdpb.ErrRootUserNotExist, 1},
		{&etcdpb.AuthUserAddRequest{}, etcdpb.ErrUserEmpty, 1},
		{&etcdpb.AuthUserAddRequest{Name: strings.Repeat("n", maxNameBytes+1)}, errNameTooLong, 1},
		{&etcdpb.AuthUserAddRequest{Name: root}, nil, 2},
		{&etcdpb.AuthUserAddRequest{Name: root}, etcdpb.ErrUserAlreadyExist, 2},
		{&etcdpb.AuthEnableRequest{}, etcdpb.ErrRootRoleNotExist, 2},
		{&etcdpb.AuthUserGrantRoleRequest{User: root, Role: "r"}, etcdpb.ErrRoleNotFound, 2},
		{&etcdpb.AuthUserGrantRoleRequest{User: root, Role: root}, nil, 3},
		{&etcdpb.AuthUserGrantRoleRequest{User: root, Role: root}, nil, 3},
		{&etcdpb.AuthEnableRequest{}, nil, 3},
		{&etcdpb.AuthUserDeleteRequest{Name: root}, etcdpb.ErrInvalidAuthMgmt, 3},
		{&etcdpb.AuthRoleDeleteRequest{Role: root}, etcdpb.ErrInvalidAuthMgmt, 3},
		{&etcdpb.AuthUserRevokeRoleRequest{Name: root, Role: root}, etcdpb.ErrInvalidAuthMgmt, 3},
		{&etcdpb.AuthRoleAddRequest{Name: "r"}, nil, 4},
		{&etcdpb.AuthRoleAddRequest{Name: "r"}, etcdpb.ErrRoleAlreadyExist, 4},
		{grant("", ""), etcdpb.ErrInvalidAuthMgmt, 4},
		{grant("b", "b"), etcdpb.ErrInvalidAuthMgmt, 4},
		{grant(strings.Repeat("k", maxBytes), ""), errTooLarge, 4},
		{grant("b", "\x00"), nil, 5},
		{&etcdpb.AuthRoleRevokePermissionRequest{Role: "r", Key: []byte("b")}, etcdpb.ErrPermissionNotGranted, 5},
		{&etcdpb.AuthRoleRevokePermissionRequest{Role: "r", Key: []byte("b"), RangeEnd: []byte{0}}, nil, 6},
		{&etcdpb.AuthUserGrantRoleRequest{User: root, Role: "r"}, nil, 7},
		{&etcdpb.AuthRoleDeleteRequest{Role: "r"}, nil, 8},
		{&etcdpb.AuthUserRevokeRoleRequest{Name: root, Role: "r"}, etcdpb.ErrRoleNotGranted, 8},
		{&etcdpb.AuthDisableRequest{}, nil, 9},
		{&etcdpb.AuthUserDeleteRequest{Name: root}, nil, 10},
	} {
		next, err := table.Change(step.req, nil)
		if err == nil {
			table = next
		}
		if err != step.err || table.Stored().Revision != step.revision {
			t.Fatalf("%T %.80v: got %v at revision %d, want %v at %d", step.req, step.req, err, table.Stored().Revision, step.err, step.revision)
		}
	}
}

func TestAHashThatWouldTakeTooLongIsNeverComputed(t *testing.T) {
	hash, err := bcrypt.GenerateFromPassword([]byte("p"), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	copy(hash, "$2a$31$")
	hasher, table := NewWorkers(1).NewHasher(), sample(t)
	_, err = hasher.HashOf(t.Context(), &etcdpb.AuthUserChangePasswordRequest{HashedPassword: base64.StdEncoding.EncodeToString(hash)})
	if err != errBadHash {
		t.Errorf("setting it: %v", err)
	}
	table.users["a"].stored.PasswordHash = hash // as after an import
	if _, err := hasher.Verify(t.Context(), table, "a", "p"); err != ErrCostTooHigh {
		t.Errorf("a login: %v", err)
	}
}

func TestAFloodOfLoginsDelaysAnotherKeyspaceByOneHash(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		workers := NewWorkers(2)
		flooded, other := workers.NewHasher(), workers.NewHasher()
		hash := func() error {
			time.Sleep(time.Second)
			return nil
		}
		ctx, cancel := context.WithCancel(t.Context())
		for range maxWaiting {
			go func() { _ = flooded.run(ctx, hash) }()
		}
		synctest.Wait()
		if err := flooded.run(ctx, hash); !errors.Is(err, etcdpb.ErrTooManyRequests) {
			t.Errorf("one login too many: %v", err)
		}
		began := time.Now()
		if err := other.run(ctx, hash); err != nil || time.Since(began) != 2*time.Second {
			t.Errorf("the other login took %s: %v", time.Since(began), err)
		}
		cancel()
		time.Sleep(2 * time.Second) // for the hash in progress
	})
}

func TestARememberedPasswordMatchesOnlyItsHash(t *testing.T) {
	workers := NewWorkers(1)
	old := testutil.Result(bcrypt.GenerateFromPassword([]byte("old"), bcrypt.MinCost))(t)
	changed := testutil.Result(bcrypt.GenerateFromPassword([]byte("new"), bcrypt.MinCost))(t)
	for range 2 {
		if !workers.matches(old, "old") || workers.matches(changed, "old") || workers.matches(old, "new") {
			t.Error("a password matches another hash than its own")
		}
	}
}
