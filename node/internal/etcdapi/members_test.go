package etcdapi

import (
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/transport"
)

func TestAddressesForAKeyspaceThatTheHostNameHasChosen(t *testing.T) {
	s := &Server{cfg: Config{Port: &pb.EtcdPort{Address: "DB1.example.com:2379"}}}
	c := &call{conn: &conn{Accepted: &transport.Accepted{}}}
	for _, test := range []struct {
		authority string
		other     *pb.EtcdPort
		own, want string
	}{
		{"kube.db1.example.com:2379", &pb.EtcdPort{Address: "db2.example.com:2380"}, "kube.DB1.example.com:2379", "kube.db2.example.com:2380"},
		{"kube.db1.example.com:2379", &pb.EtcdPort{Address: "10.0.0.2:2379"}, "kube.DB1.example.com:2379", ""},
		{"kube.balancer.example.com:443", &pb.EtcdPort{Address: "db2.example.com:2379"}, "kube.balancer.example.com:443", ""},
		{"kube", &pb.EtcdPort{Address: "10.0.0.2:2379", Keyspace: "kube"}, "kube", "10.0.0.2:2379"},
		{"kube.db1.example.com:2379", &pb.EtcdPort{Address: "db2.example.com:2379", Keyspace: "vault"}, "kube.DB1.example.com:2379", ""},
	} {
		r := &route{authority: test.authority, name: "kube", chosen: byHost}
		if own, other := s.ownAddress(c, r), s.addressAt(test.other, c, r); own != test.own || other != test.want {
			t.Errorf("%s, other port %v: got %q and %q, want %q and %q", test.authority, test.other, own, other, test.own, test.want)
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
		{false, &pb.EtcdPort{Address: "127.0.0.1:2379", Plain: true}, "[::1]:7400", true},
	} {
		c := &conn{Accepted: &transport.Accepted{Remote: transport.Remote{Encrypted: test.encrypted}}}
		if got := reachable(c, test.port, test.node); got != test.want {
			t.Errorf("encrypted %t, port %v of %s: reachable is %t", test.encrypted, test.port, test.node, got)
		}
	}
}
