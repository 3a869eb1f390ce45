package etcdapi

import (
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/rpc"
)

func TestAddressesForAKeyspaceThatTheHostNameHasChosen(t *testing.T) {
	const own, second = "kube.DB1.example.com:2379", "kube.db2.example.com:2380"
	named := &pb.EtcdPort{Address: "db2.example.com:2380", Plain: true}
	numeric := &pb.EtcdPort{Address: "10.0.0.2:2379", Plain: true}
	for _, test := range []struct {
		authority string
		other     *pb.EtcdPort
		own, want string
	}{
		{"kube.db1.example.com:2379", named, own, second},
		{"kube.db1.example.com:2379", numeric, own, ""},
		{"kube.balancer.example.com:443", named, "kube.balancer.example.com:443", ""},
		{"kube", &pb.EtcdPort{Address: "10.0.0.2:2379", Keyspace: "kube", Plain: true}, "kube", "10.0.0.2:2379"},
		{"kube.db1.example.com:2379", &pb.EtcdPort{Address: "db2.example.com:2379", Keyspace: "vault", Plain: true}, own, ""},

		// The caller sends the name of the other node.
		{"kube.db2.example.com:2380", named, own, second},
		{"Kube.DB2.example.com.:2380", named, own, second},
		{"kube.node2.example.com:2379", numeric, "", "kube.node2.example.com:2379"},
		{"kube.node2.example.com:2379", nil, own, ""},
	} {
		list := memberList{
			self: 1, nodes: map[base.StoreID]string{1: "node1.example.com:7400", 2: "node2.example.com:7400"},
			ports: map[base.StoreID]*pb.EtcdPort{1: {Address: "DB1.example.com:2379"}, 2: test.other},
			conn:  &conn{Accepted: &nodetls.Accepted{}}, route: &route{authority: test.authority, name: "kube", chosen: byHost},
		}
		if got := list.addresses(); got[1] != test.own || got[2] != test.want {
			t.Errorf("%s, other port %v: got %q and %q, want %q and %q", test.authority, test.other, got[1], got[2], test.own, test.want)
		}
	}
}

func TestOnlyPortsThatTheClientCanUseAreListed(t *testing.T) {
	for _, test := range []struct {
		encrypted bool
		port      *pb.EtcdPort
		node      string
		want      bool
	}{
		{true, &pb.EtcdPort{Address: "db2:2379", Tls: true}, "db2:7400", true},
		{true, &pb.EtcdPort{Address: "db2:2379", Plain: true}, "db2:7400", false},
		{false, &pb.EtcdPort{Address: "db2:2379", Tls: true}, "db2:7400", false},
		{false, &pb.EtcdPort{Address: "db2:2379", Tls: true, Plain: true}, "db2:7400", true},
		{false, &pb.EtcdPort{Address: "localhost:2379", Plain: true}, "db2:7400", false},
		{false, &pb.EtcdPort{Address: "localhost:2379", Plain: true, Advertised: true}, "db2:7400", true},
		{false, &pb.EtcdPort{Address: "127.0.0.1:2379", Plain: true}, "[::1]:7400", true},
	} {
		c := &conn{Accepted: &nodetls.Accepted{Remote: rpc.Remote{Encrypted: test.encrypted}}}
		if got := reachable(c, test.port, test.node); got != test.want {
			t.Errorf("encrypted %t, port %v of %s: reachable is %t", test.encrypted, test.port, test.node, got)
		}
	}
}
