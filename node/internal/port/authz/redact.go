package authz

import (
	"bytes"
	"fmt"
	"hash/maphash"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
)

// Some responses contain keys that the caller did not ask for, such as the bounds of shards and hot keys. A key that the
// caller may not read is replaced by a hash, so that the rows of a list can still be told apart.

// viewer implements rpcpolicy.Viewer.
type viewer struct {
	*authorization
	seed maphash.Seed
}

func (v viewer) Hide(key []byte) []byte {
	if len(key) <= 1 || key[0] == base.SpaceUser && v.rights.MayKey(access.Read, key[1:]) {
		return key
	}
	return base.UserKey(fmt.Appendf(nil, "hidden:%08x", uint32(maphash.Bytes(v.seed, key))))
}

func (v viewer) MayRead(start, end []byte) bool { return v.rights.May(access.Read, start, end) }

func (v viewer) RequireRead(key []byte) error {
	if d := deniedKey(v.rights, access.Read, key); d.verb != 0 {
		return v.denyKeys(d)
	}
	return nil
}

// redact removes from a response the keys that the caller may not know. It edits the response in place.
func (v viewer) redact(method string, req, resp any) error {
	switch policy := rpcpolicy.Of(method); {
	case policy.Redact != nil:
		return policy.Redact(v, req, resp)
	case policy.NarrowRoutes:
		return narrowRoutes(v.authorization, req.(*pb.LookupRequest), resp.(*pb.LookupResponse))
	}
	return nil
}

// narrowRoutes cuts the shards in a response down to the keys that the caller has any right to. It denies the lookup of a key
// that the caller has no right to. The empty key is allowed, because clients look it up to test the connection.
func narrowRoutes(p *authorization, req *pb.LookupRequest, resp *pb.LookupResponse) error {
	r := p.rights
	if key := req.Key[1:]; !req.Reverse && len(key) > 0 && req.Key[0] == base.SpaceUser {
		if _, any := r.Hull(access.OneKey(key)); !any {
			return p.denyKeys(denial{access.Read | access.Write, access.OneKey(key)})
		}
	}
	var routes []*pb.Route
	for i, rt := range resp.Routes {
		d, _, err := base.DecodeDescriptor(rt.Descriptor_)
		if err != nil {
			return status.Errorf(codes.Internal, "look up: %v", err)
		}
		asked := []byte(nil)
		if i == 0 {
			asked = req.Key
		}
		if d = narrow(r, d, asked, req.Reverse); d != nil {
			routes = append(routes, &pb.Route{Descriptor_: d.Append(nil), Leader: rt.Leader})
		} else if i == 0 { // without the first shard, the client would retry until its deadline
			// The shard's start is not named, since the caller may not know it.
			return rpc.WithOutcome(codes.PermissionDenied, rpc.NotDone, fmt.Sprintf("%s may not read the keys just below "+
				"the end of the range; `shardctl access explain` names the grant that would allow it", p.who))
		}
	}
	resp.Routes = routes
	return nil
}

// narrow returns a descriptor without the bounds that the caller may not know. It returns nil if the caller has no right in
// the shard or, for a reverse lookup, no right below asked. A router can use the narrowed range, because the epoch is still
// that of the shard. If asked is given, the range contains it or, in reverse, ends no lower than it.
func narrow(r *access.Rights, d *base.Descriptor, asked []byte, reverse bool) *base.Descriptor {
	if d.Start[0] != base.SpaceUser {
		return d // the meta shard has fixed bounds
	}
	hull, any := r.Hull(access.Keys{From: d.Start[1:], To: userEnd(d.End)})
	out := *d
	if any {
		out.Start, out.End = base.UserKey(hull.From), base.UserEnd()
		if len(hull.To) > 0 {
			out.End = base.UserKey(hull.To)
		}
	}
	switch {
	case asked == nil && any:
		return &out
	case asked == nil, reverse && (!any || bytes.Compare(out.Start, asked) >= 0):
		return nil
	}
	first, last := asked, append(bytes.Clone(asked), 0)
	if reverse {
		first, last = out.Start, asked
	}
	if !any || bytes.Compare(first, out.Start) < 0 {
		out.Start = first
	}
	if !any || bytes.Compare(last, out.End) > 0 {
		out.End = last
	}
	return &out
}

// narrowResponse narrows the descriptors in the response to an operation on a stream.
func narrowResponse(r *access.Rights, resp *wire.Response) {
	if resp.Code != wire.EpochMismatch {
		return
	}
	ds, err := wire.DecodeDescriptors(resp.Payload)
	if err != nil {
		resp.Payload = nil
		return
	}
	var out []byte
	for _, d := range ds {
		if d = narrow(r, d, nil, false); d != nil {
			out = d.Append(out)
		}
	}
	resp.Payload = out
}
