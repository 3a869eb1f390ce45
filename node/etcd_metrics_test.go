package node

import (
	"context"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/pki"
)

// scrape returns the samples that an etcd port has for a keyspace, by their names with their labels.
func (p *etcdProc) scrape(t *testing.T, keyspace string) map[string]float64 {
	t.Helper()
	resp := sendHTTP(t, webClient(t, nil), "http://"+p.etcdAddr+"/metrics", nil, "Host", keyspace)
	text, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Fatalf("%d %s, %v", resp.StatusCode, text, err)
	}
	samples := map[string]float64{}
	for line := range strings.Lines(string(text)) {
		if name, value, _ := strings.Cut(strings.TrimSpace(line), " "); name != "#" {
			if samples[name], err = strconv.ParseFloat(value, 64); err != nil {
				t.Fatal(err)
			}
		}
	}
	return samples
}

func wantSamples(t *testing.T, when string, got, want map[string]float64) {
	t.Helper()
	for name, value := range want {
		if have, ok := got[name]; !ok || have != value {
			t.Errorf("%s: %s is %v (present: %t), want %v", when, name, have, ok, value)
		}
	}
}

func TestTheEtcdPortHasTheSeriesOfEtcdsAlerts(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const (
			ofPut      = `grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`
			puts       = `grpc_server_handled_total{grpc_code="OK",` + ofPut
			failedPuts = `grpc_server_handled_total{grpc_code="Unavailable",` + ofPut
			watches    = `grpc_server_handled_total{grpc_code="Canceled",grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}`
			changes    = "etcd_server_leader_changes_seen_total"
		)
		ps := startEtcd(t, 3, func(c *Config) { c.Etcd.Keyspace = "" })
		sequencer, others := sequencerOf(ps)
		p := others[0]
		mustCreateKeyspace(p, "other")
		c := dialPort(t, p.etcdAddr, nil, grpc.WithAuthority(testKeyspace))
		put := func(ctx context.Context) error {
			_, err := c.Put(ctx, &etcdpb.PutRequest{Key: []byte("k"), Value: []byte("v")})
			return err
		}
		watching, stop := context.WithCancel(t.Context())
		c.watchKey(watching, t, 0)
		stop()
		for range 3 {
			if err := put(testContext(t)); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(time.Second)
		first, size := p.scrape(t, testKeyspace), float64(p.keyspaceInfo().Bytes)
		wantSamples(t, "at first", first, map[string]float64{
			"etcd_server_has_leader": 1, "etcd_server_proposals_failed_total": 0, "etcd_server_quota_backend_bytes": 1 << 30,
			"etcd_mvcc_db_total_size_in_bytes": size, "etcd_mvcc_db_total_size_in_use_in_bytes": size,
			puts: 3, "grpc_server_handling_seconds_count{" + ofPut: 3, watches: 1,
		})
		if syncs := first[`etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}`]; syncs < 3 {
			t.Errorf("%v syncs", syncs)
		}
		other := p.scrape(t, "other")
		wantSamples(t, "another keyspace", other, map[string]float64{"etcd_mvcc_db_total_size_in_bytes": 0, changes: 1})
		for _, name := range []string{puts, "etcd_server_quota_backend_bytes"} {
			if value, ok := other[name]; ok {
				t.Errorf("a keyspace without a quota and without puts has %s %v", name, value)
			}
		}

		sequencer.halt()
		time.Sleep(15 * time.Second)
		wantSamples(t, "after a failover", p.scrape(t, testKeyspace), map[string]float64{"etcd_server_has_leader": 1, changes: first[changes] + 1})

		others[1].halt()
		time.Sleep(15 * time.Second)
		if put(testContext(t)) == nil {
			t.Fatal("a put has succeeded without a quorum")
		}
		wantSamples(t, "without a quorum", p.scrape(t, testKeyspace), map[string]float64{
			"etcd_server_has_leader": 0, "etcd_server_proposals_failed_total": 1, failedPuts: 1, "etcd_mvcc_db_total_size_in_bytes": size,
		})
	})
}

func TestTheMetricsOfAKeyspaceNeedARightToIt(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSecuredPort(t, "require", testKeyspace)
		p.grant(`
  - {name: app, grants: [{on: {prefix: _etcd/test/}, may: watch}]}
  - {name: shop, grants: [{on: {prefix: _etcd/shop/}, may: read}]}`)
		scrape := func(f pki.Files, headers ...string) *http.Response {
			return sendHTTP(t, webClient(t, p.tlsWith(f)), "https://"+p.etcdAddr+"/metrics", nil, headers...)
		}
		wantHTTP(t, scrape(p.ca.Client("app")), http.StatusOK, "etcd_server_has_leader 1")
		wantHTTP(t, scrape(pki.Files{}, "Authorization", "Bearer "+p.tokenOf("app", time.Now(), time.Hour)), http.StatusOK, "etcd_server_has_leader 1")
		wantHTTP(t, scrape(p.ca.Client("shop")), http.StatusForbidden, "permission denied")
		wantHTTP(t, scrape(pki.Files{}), http.StatusBadRequest, "user name is empty")
		wantHTTP(t, sendHTTP(t, webClient(t, nil), "http://"+p.etcdAddr+"/metrics", nil), http.StatusBadRequest, "only HTTPS")
	})
}
