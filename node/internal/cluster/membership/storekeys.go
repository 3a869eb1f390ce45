package membership

import (
	"context"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/node/internal/cluster"
)

// Each node has its own store-key-file, and any node may receive any shard. So one node whose settings lack that line would put the
// rows of an encrypted cluster on a disk in clear. Such a node is refused where it would become a member: in Init, and in Join. A
// member cannot lose the setting later, because its store does not open without its key.

const storeKeyRemedy = "set store-key-file on that node and start it again. To let it store rows in clear, set `store-key-file: none`"

// askEncryption returns the keys of the node at an address.
func askEncryption(ctx context.Context, conns *cluster.ConnPool, addr string) (*pb.EncryptionResponse, error) {
	cc, err := conns.To(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	return pb.NewAdminServiceClient(cc).Encryption(ctx, &pb.EncryptionRequest{})
}

// checkFoundersKeys fails if one of the founding nodes encrypts its store, and another has no store-key-file.
func (e *Enroller) checkFoundersKeys(ctx context.Context, others []string) error {
	var encrypting, keyless string
	note := func(addr, currentKey string, hasSetting bool) {
		if currentKey != keyfile.None {
			encrypting = addr
		} else if !hasSetting {
			keyless = addr
		}
	}
	note(e.cfg.Node.Address, e.cfg.Engine.Encryption().Current, e.cfg.Engine.HasKeyFile())
	for _, addr := range others {
		r, err := askEncryption(ctx, e.cfg.Conns, addr)
		if err != nil {
			return silentNode(addr, err)
		}
		note(addr, r.CurrentKey, len(r.Keys) > 0)
	}
	if encrypting == "" || keyless == "" {
		return nil
	}
	return status.Errorf(codes.InvalidArgument, "node %s encrypts its data, but node %s has no key, so nothing was changed: %s",
		encrypting, keyless, storeKeyRemedy)
}

// checkStoreKey refuses a new node without store-key-file, unless some member already stores rows in clear. A member that does not
// respond counts as encrypting.
func (b *Bootstrapper) checkStoreKey(ctx context.Context, req *pb.JoinRequest) error {
	if !req.LacksStoreKey || b.cfg.Engine.Encryption().Current == keyfile.None {
		return nil
	}
	others := slices.Collect(maps.Values(b.cfg.Peers.Others()))
	inClear := ctxutil.Gather(others, func(addr string) bool {
		r, _ := askEncryption(ctx, b.cfg.Peers.Conns, addr)
		return r.GetNodeId() != 0 && r.GetCurrentKey() == keyfile.None // an empty node may have taken the address of a member
	})
	if slices.Contains(inClear, true) {
		return nil
	}
	return status.Errorf(codes.InvalidArgument, "the members of the cluster encrypt their data, but node %s has no key: %s",
		req.Address, storeKeyRemedy)
}
