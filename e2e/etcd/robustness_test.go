package etcd

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"
	"golang.org/x/crypto/bcrypt"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/ctxutil"
)

// validationLimit bounds the search for a linearization, which usually takes about a second.
const validationLimit = 5 * time.Minute

// TestEtcdRobustness runs etcd's robustness traffic while nodes are killed and shards split and move. etcd's validator then
// checks linearizability, reads of past revisions, and all guarantees of watches.
func TestEtcdRobustness(t *testing.T) {
	// Each write that times out multiplies the orders that the validator may have to try. With a long timeout, only the faults
	// make writes fail, however busy the machine is.
	traffic.RequestTimeout = 30 * time.Second
	rounds := 4
	if testing.Short() {
		rounds = 1
	}
	for _, scenario := range []struct {
		name    string
		traffic traffic.Traffic
		short   bool
	}{
		{"EtcdPutDeleteLease", traffic.EtcdPutDeleteLease, true},
		{"Kubernetes", traffic.Kubernetes, true},
		{"EtcdPutDeleteLeaseWithPassword", traffic.EtcdPutDeleteLease, false},
		{"EtcdPut", traffic.EtcdPut, false},
		{"EtcdDelete", traffic.EtcdDelete, false},
		{"KubernetesCreateDelete", traffic.KubernetesCreateDelete, false},
	} {
		t.Run(scenario.name, func(t *testing.T) {
			if testing.Short() && !scenario.short {
				t.Skip("the other kinds of traffic send the same requests")
			}
			r := runTraffic(t, scenario.traffic, rounds, strings.HasSuffix(scenario.name, "WithPassword"))
			start := time.Now()
			result := r.validate(zaptest.NewLogger(t, zaptest.Level(zap.ErrorLevel)), r.reports...)
			t.Logf("the validation took %s", time.Since(start).Round(time.Millisecond))
			// A check that was skipped is no error for the validator.
			for _, check := range []validate.Result{result.Assumptions, result.Linearization.Result, result.Watch, result.Serializable} {
				if check.Status != validate.Success {
					t.Fatalf("a check has failed or was skipped: %v", result.Error())
				}
			}
			checkTampering(t, r)
		})
	}
}

// trafficRun is what the validator needs to know of a run.
type trafficRun struct {
	config    validate.Config
	reports   []report.ClientReport
	persisted []model.EtcdRequest
	probe     report.ClientReport // one of the reports; it is valid on its own
}

func (r *trafficRun) validate(log *zap.Logger, reports ...report.ClientReport) validate.RobustnessResult {
	return validate.ValidateAndReturnVisualize(log, r.config, reports, r.persisted, validationLimit)
}

// runTraffic runs traffic on a new cluster, for at least so many rounds of faults.
func runTraffic(t *testing.T, kind traffic.Traffic, rounds int, password bool) *trafficRun {
	const keyspace = "robustness"
	c := harness.StartKeyspace(t, binaries, 4, keyspace)
	c.SplitTables(t, keyspace)
	endpoints, db, log := c.EtcdAddrs(), c.DB(), zap.NewNop()
	if password {
		endpoints, db = behindLogins(t, endpoints), nil
	}
	clients := client.NewSet(identity.NewIDProvider(), time.Now())
	ctx, cancel := context.WithCancel(t.Context())
	var loops sync.WaitGroup
	lastRevision, watchersDone := make(chan int64, 1), make(chan error, 1)
	defer func() {
		cancel()
		close(lastRevision)
		loops.Wait()
		clients.Close()
	}()
	prober := must(clients.NewClient(endpoints))(t)
	probe(t, prober)
	r := &trafficRun{config: validate.Config{ExpectRevisionUnique: kind.ExpectUniqueRevision()}}
	h := recordHistory(t, endpoints)
	go func() {
		watchersDone <- client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: log, Endpoints: endpoints, MaxRevisionChan: lastRevision, ClientSet: clients,
		})
	}()

	profile, watches, finish := traffic.KeyValueMedium, traffic.WatchDefault, make(chan struct{})
	// A failover makes the requests of all clients overlap, and the validator's time then doubles with each client.
	profile.MemberClientCount, profile.ClusterClientCount = len(endpoints), 1
	if testing.Short() {
		profile.MemberClientCount = 2
	}
	watches.MemberClientCount, watches.ClusterClientCount = 1, 1
	limiter := rate.NewLimiter(rate.Limit(profile.MaximalQPS), profile.BurstableQPS)
	keys, pods := traffic.NewKeyStore(10, "key"), traffic.NewKubernetesStorage()
	if err := errors.Join(
		traffic.SimulateKeyValueTraffic(ctx, &loops, &profile, endpoints, clients, kind, traffic.RunTrafficLoopParam{
			QPSLimiter: limiter, IDs: clients.IdentityProvider(), LeaseIDStorage: identity.NewLeaseIDStorage(), KeyStore: keys, Storage: pods,
			NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(profile.MaxNonUniqueRequestConcurrency), Finish: finish,
		}),
		traffic.SimulateWatchTraffic(ctx, &loops, &watches, endpoints, clients, kind, traffic.RunWatchLoopParam{
			Config: watches, QPSLimiter: limiter, KeyStore: keys, Storage: pods, Finish: finish, Logger: log,
		}),
	); err != nil {
		t.Fatal(err)
	}
	compactor := must(clients.NewClient(endpoints))(t)
	loops.Go(func() { compactRecorded(ctx, compactor, h, finish) })

	h.await(t, 20)
	churn := c.StartChurn(db, keyspace, 300*time.Millisecond)
	for churn.Rounds() < rounds {
		time.Sleep(50 * time.Millisecond)
	}
	faults := churn.Stop()
	h.await(t, h.revision()+20) // the traffic has outlived the faults
	close(finish)
	loops.Wait()

	last := must(clients.NewClient(endpoints))(t)
	deleteLeasedKeys(t, last, h)
	revision := untilDone(t, func() (*clientv3.PutResponse, error) { return last.Put(ctx, probeKey, "last") }).Header.Revision
	h.await(t, revision)
	lastRevision <- revision
	select {
	case err := <-watchersDone:
		if err != nil {
			t.Fatal(err)
		}
	case <-time.After(requestLimit):
		t.Fatalf("the watch at some node has not reached revision %d", revision)
	}
	r.reports = clients.Reports()
	r.probe, r.persisted = prober.Report(), h.requests()
	end := time.Since(clients.BaseTime())
	calls, watched := traffic.CalculateStats(r.reports, 0, end), traffic.CalculateWatchStats(r.reports, 0, end)
	t.Logf("%+v; %d revisions, %d requests succeeded and %d failed; %d watches got %d events and %d progress notifications",
		faults, revision, calls.Successes, calls.Failures, watched.Requests, watched.Events, watched.ProgressNotifies)
	return r
}

// compactRecorded replaces the compactions of etcd's traffic, which could remove revisions before the history has them.
func compactRecorded(ctx context.Context, c *client.RecordingClient, h *history, finish <-chan struct{}) {
	for {
		select {
		case <-time.After(traffic.CompactionDefault.Period):
		case <-finish:
			return
		case <-ctx.Done():
			return
		}
		// The validator takes a single failed compaction for one that had no effect, because the history has no compactions. It
		// assumes nothing about a compaction that was sent twice.
		for revision := max(1, h.revision()-rand.Int64N(40)); ; {
			if _, err := c.Compact(ctx, revision); err == nil || errors.Is(err, rpctypes.ErrCompacted) || ctx.Err() != nil {
				break
			}
			ctxutil.Sleep(ctx, traffic.CompactionDefault.Period)
		}
	}
}

// deleteLeasedKeys deletes each key once more that ever had a lease. The history shows the end of a lease as deletions. If only one
// request had deleted such a key, the validator would attribute the deletion to that request.
func deleteLeasedKeys(t *testing.T, c *client.RecordingClient, h *history) {
	h.await(t, must(c.Get(t.Context(), probeKey))(t).Header.Revision)
	for _, key := range h.leasedKeys() {
		untilDone(t, func() (*clientv3.DeleteResponse, error) { return c.Delete(t.Context(), key) })
	}
}

const probeKey = "probe"

// probe writes a key of an empty keyspace three times, watches that, and reads the key at a past revision. The client's report
// thus has everything that checkTampering changes.
func probe(t *testing.T, c *client.RecordingClient) {
	ctx, cancel := context.WithTimeout(t.Context(), requestLimit)
	defer cancel()
	events := c.Watch(ctx, probeKey, must(c.Get(ctx, probeKey))(t).Header.Revision+1, false, false, true)
	var revisions []int64
	for _, value := range []string{"first", "second", "third"} {
		revision := untilDone(t, func() (*clientv3.PutResponse, error) { return c.Put(ctx, probeKey, value) }).Header.Revision
		for seen := int64(0); seen < revision; {
			resp := <-events
			if len(resp.Events) == 0 {
				t.Fatalf("the watch has ended: %v", resp.Err())
			}
			seen = resp.Events[len(resp.Events)-1].Kv.ModRevision
		}
		revisions = append(revisions, revision)
	}
	must(c.Get(ctx, probeKey, clientv3.WithRev(revisions[0])))(t)
}

// untilDone repeats a write that has met an election, as any client of etcd must. A busy machine can cause one at any time. The
// validator sees every attempt.
func untilDone[T any](t *testing.T, write func() (T, error)) T {
	for start := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		resp, err := write()
		transient := errors.Is(err, rpctypes.ErrTimeout) || errors.Is(err, rpctypes.ErrNoLeader) || errors.Is(err, rpctypes.ErrTooManyRequests) ||
			errors.Is(err, rpctypes.ErrTimeoutDueToConnectionLost)
		if !transient || time.Since(start) > requestLimit {
			return must(resp, err)(t)
		}
	}
}

// checkTampering shows that the validator's checks really run: each must reject a report that breaks its guarantee.
func checkTampering(t *testing.T, r *trafficRun) {
	type responses = []model.WatchResponse
	watch := func(change func(responses) responses) func(*report.ClientReport) {
		return func(c *report.ClientReport) { c.Watch[0].Responses = change(c.Watch[0].Responses) }
	}
	read := func(change func(*model.MaybeEtcdResponse)) func(*report.ClientReport) {
		return func(c *report.ClientReport) {
			op := &c.KeyValue[len(c.KeyValue)-1]
			resp := op.Output.(model.MaybeEtcdResponse)
			change(&resp)
			op.Output = resp
		}
	}
	for _, tampering := range []struct {
		want   string
		change func(*report.ClientReport)
	}{
		{"broke Reliable", watch(func(r responses) responses { return slices.Delete(r, 1, 2) })},
		{"broke Resumable", watch(func(r responses) responses { return r[1:] })},
		{"broke Ordered", watch(func(r responses) responses { return append(r, r[0]) })},
		{"broke Unique", watch(func(r responses) responses {
			last := r[len(r)-1].Events
			return append(r, model.WatchResponse{Events: last[len(last)-1:]})
		})},
		{"broke Bookmarkable", watch(func(r responses) responses {
			return slices.Insert(r, 1, model.WatchResponse{IsProgressNotify: true, Revision: r[1].Events[0].Revision})
		})},
		{"incorrect event prevValue", watch(func(r responses) responses {
			r[1].Events = slices.Clone(r[1].Events)
			r[1].Events[0].PrevValue = &model.ValueRevision{}
			return r
		})},
		{"linearization: Failure", read(func(r *model.MaybeEtcdResponse) { r.Revision = 1 })},
		{"serializable: Failure", read(func(r *model.MaybeEtcdResponse) { r.Range = &model.RangeResponse{} })},
	} {
		c := r.probe
		c.KeyValue, c.Watch = slices.Clone(c.KeyValue), slices.Clone(c.Watch)
		c.Watch[0].Responses = slices.Clone(c.Watch[0].Responses)
		tampering.change(&c)
		if err := r.validate(zap.NewNop(), c).Error(); err == nil || !strings.Contains(err.Error(), tampering.want) {
			t.Errorf("the validator's verdict on a tampered report is %v, want %q", err, tampering.want)
		}
	}
}

// behindLogins enables authentication, and returns a proxy for each endpoint that logs in for every call. etcd's recording client cannot
// be given a password.
func behindLogins(t *testing.T, endpoints []string) (proxies []string) {
	for i, addr := range endpoints {
		conn, listener := connect(t, addr, "localhost", new("")).conn, must(net.Listen("tcp", "127.0.0.1:0"))(t)
		if i == 0 {
			protect(t, conn, bcrypt.MinCost)
		}
		var running sync.WaitGroup
		server := grpc.NewServer(grpc.WaitForHandlers(true), grpc.UnknownServiceHandler(func(_ any, in grpc.ServerStream) error {
			root := &etcdserverpb.AuthenticateRequest{Name: "root", Password: "root"}
			login, err := etcdserverpb.NewAuthClient(conn).Authenticate(in.Context(), root, grpc.WaitForReady(true))
			if err != nil {
				return err
			}
			method, _ := grpc.MethodFromServerStream(in)
			out, err := conn.NewStream(in.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method,
				grpc.PerRPCCredentials(bearer{&login.Token}))
			if err != nil {
				return err
			}
			running.Go(func() { _, _ = relay(in.RecvMsg, out.SendMsg), out.CloseSend() }) // the other direction gets the error
			return relay(out.RecvMsg, in.SendMsg)
		}))
		running.Go(func() { _ = server.Serve(listener) })
		t.Cleanup(running.Wait)
		t.Cleanup(server.Stop)
		proxies = append(proxies, listener.Addr().String())
	}
	return proxies
}

// relay copies messages of any type.
func relay(recv, send func(any) error) (err error) {
	for err == nil {
		m := &emptypb.Empty{}
		err = recv(m)
		if err == nil {
			err = send(m)
		}
	}
	if err == io.EOF {
		return nil
	}
	return err
}
