package etcdapi

import (
	"crypto/x509"
	"strings"
	"testing"
)

func TestTheNamesOfNodesAndTheCertificateTellWhatAHostNameMeans(t *testing.T) {
	for _, test := range []struct {
		nodes, certificate string
		// The caller has a grant for the keyspace kube.
		plain, keyspace, unknown string
	}{
		{plain: "localhost", keyspace: "events.localhost", unknown: "etcd.example.com etcd"},
		{
			nodes: "db1.example.com db2.example.com", plain: "db1.example.com db2.example.com db1",
			keyspace: "events.db1.example.com events.db2.example.com events.db1", unknown: "etcd.example.com",
		},
		{nodes: "db1", plain: "db1 db1.example.com", keyspace: "events.db1 events.db1.example.com"},
		{certificate: "*.DB1.example.com", plain: "db1.example.com", keyspace: "events.db1.example.com", unknown: "etcd.example.com"},
		{certificate: "db1.example.com events.db1.example.com", keyspace: "events.db1.example.com", unknown: "db1.example.com"},
		{certificate: "kube.example.com events.example.com", keyspace: "events.example.com"},
		{certificate: "kube events localhost", plain: "localhost", keyspace: "events"},
		{
			nodes: "db1.example.com", certificate: "*.example.com etcd.example.com",
			plain: "db1.example.com", keyspace: "events.example.com", unknown: "etcd.example.com",
		},
		{
			nodes: "shardd-0.shardd.ns.svc.cluster.local", certificate: "*.shardd.ns.svc shardd.ns.svc",
			plain: "shardd-0.shardd.ns.svc shardd.ns.svc", keyspace: "events.shardd.ns.svc",
		},
	} {
		names := hostNames{nodes: strings.Fields(test.nodes), certificate: &x509.Certificate{DNSNames: strings.Fields(test.certificate)}}
		for want, hosts := range map[hostKind]string{plainHost: test.plain, keyspaceHost: test.keyspace, unknownHost: test.unknown} {
			for host := range strings.FieldsSeq(hosts) {
				if got := names.kind(host, "kube"); got != want {
					t.Errorf("nodes %q, certificate %q: %s has kind %d, want %d", test.nodes, test.certificate, host, got, want)
				}
			}
		}
	}
}
