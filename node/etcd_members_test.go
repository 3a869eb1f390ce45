package node

import (
	"slices"
	"testing"

	"google.golang.org/grpc"
)

func TestTheMemberListHasTheAdvertisedAddressesUnderEveryName(t *testing.T) {
	for name, test := range map[string]struct{ bound, label string }{
		"bound ports": {bound: testKeyspace}, "the host name chooses": {label: testKeyspace + "."},
	} {
		runInVirtualTime(t, name, func(t *testing.T) {
			outer := func(node string) string { return node + ".example.com:12379" }
			ps := startEtcd(t, 3, func(c *Config) { c.Etcd.Keyspace, c.Etcd.Advertise = test.bound, outer(c.Labels["name"]) })
			var want []string
			for _, p := range ps {
				want = append(want, listedAs(p, "http://"+test.label+outer(p.name)))
			}
			slices.Sort(want)
			for _, called := range ps {
				for _, named := range ps {
					c := dialPort(t, called.etcdAddr, nil, grpc.WithAuthority(test.label+outer(named.name)))
					if got := c.memberURLs(testContext(t), t); !slices.Equal(got, want) {
						t.Errorf("at %s under the name of %s: got %q, want %q", called.name, named.name, got, want)
					}
				}
			}
		})
	}
}
