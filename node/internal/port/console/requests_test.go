package console

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/verdict"
)

// canned is a connection with one response for each RPC. It fails the other RPCs.
type canned struct {
	grpc.ClientConnInterface
	responses []proto.Message
	peers     map[string]canned
}

func (c canned) Invoke(_ context.Context, method string, _, reply any, _ ...grpc.CallOption) error {
	for _, m := range c.responses {
		if proto.MessageName(m) == proto.MessageName(reply.(proto.Message)) {
			proto.Merge(reply.(proto.Message), m)
			return nil
		}
	}
	return status.Error(codes.Unimplemented, method)
}

func (c canned) Identify(*http.Request) (Viewer, error) {
	return Viewer{Admin: true, Client: pb.NewAdminServiceClient(c), Backups: pb.NewBackupServiceClient(c)}, nil
}
func (c canned) OpenStream(*http.Request) (func(), error) { return func() {}, nil }
func (c canned) Peer(address string) (pb.AdminServiceClient, error) {
	return pb.NewAdminServiceClient(c.peers[address]), nil
}

// view returns the JSON of a view.
func (c canned) view(t *testing.T, name string) []byte {
	console, mux := New(Config{Backend: c}), http.NewServeMux()
	defer console.Close()
	for _, r := range console.Routes() {
		mux.Handle(r.Pattern, r.Handler)
	}
	w := record(mux, "api/"+name, "", "")
	if w.Code != http.StatusOK {
		t.Fatalf("%s: %d %s", name, w.Code, w.Body)
	}
	return w.Body.Bytes()
}

func TestTheChartsSayWhichNodesTheyLack(t *testing.T) {
	history := func(cluster string, node uint64) *pb.RequestHistoryResponse {
		ten := &pb.RequestInterval{Reads: &pb.RequestCounts{Requests: 100}}
		return &pb.RequestHistoryResponse{ClusterId: cluster, NodeId: node, Incarnation: 1, Intervals: []*pb.RequestInterval{ten, ten}}
	}
	peers := map[string]canned{
		"new": {responses: []proto.Message{history("ours", 2)}}, "foreign": {responses: []proto.Message{history("other", 2)}},
	}
	for _, c := range []struct {
		other   *pb.NodeInfo // nil: the nodes cannot be listed
		reads   float64
		partial []bool
		says    string
	}{
		{&pb.NodeInfo{Alive: true, Address: "new"}, 20, []bool{false, false}, ""},
		{&pb.NodeInfo{Alive: true, Address: "silent"}, 10, []bool{true, true}, "no response"},
		{&pb.NodeInfo{Alive: true, Address: "foreign"}, 10, []bool{true, true}, "no response"},
		{&pb.NodeInfo{Address: "new"}, 10, []bool{true, true}, "down"},
		{&pb.NodeInfo{Commission: "removed", LastSeenMs: 15_000}, 10, []bool{true, false}, "left the cluster"},
		{&pb.NodeInfo{Commission: "removed", LastSeenMs: 4_000_000}, 10, []bool{false, false}, ""},
		{nil, 10, []bool{true, true}, "meta leader"},
	} {
		synctest.Test(t, func(t *testing.T) {
			backend := canned{responses: []proto.Message{history("ours", 1)}, peers: peers}
			if c.other != nil {
				c.other.NodeId = 2
				backend.responses = append(backend.responses, &pb.ListNodesResponse{Nodes: []*pb.NodeInfo{{NodeId: 1, Alive: true}, c.other}})
			}
			var view requestsView
			if err := json.Unmarshal(backend.view(t, "requests"), &view); err != nil {
				t.Fatal(err)
			}
			rates, last := view.Reads.PerSecond, len(view.Partial)-1
			if *rates[last] != c.reads || rates[last-2] != nil || view.Reads.P99[last] != nil || !slices.Equal(view.Partial[last-1:], c.partial) {
				t.Errorf("%v: %v reads a second, partial %v", c.other, *rates[last], view.Partial[last-1:])
			}
			if len(view.Missing) != min(len(c.says), 1) || c.says != "" && !strings.Contains(view.Missing[0].Reason, c.says) {
				t.Errorf("%v: missing %v, want %q", c.other, view.Missing, c.says)
			}
		})
	}
}

func TestBackupsAreShownWithoutSecrets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const failure = `Put "https://ada:secret@s3.example/b?X-Amz-Signature=secret": refused`
		spec := &pb.BackupSpec{Url: "s3://bucket/prod", StartKey: []byte("a b")}
		text := string(canned{responses: []proto.Message{&pb.BackupStatusResponse{Catalog: &pb.BackupCatalog{
			Jobs:      []*pb.BackupJob{{Id: "b1", Spec: spec, Token: "secret", State: pb.BackupState_BACKUP_STATE_FAILED, Error: failure}},
			Schedules: []*pb.BackupSchedule{{Name: "nightly", Spec: spec, LastError: failure}},
			Stored:    []*pb.StoredBackup{{Target: spec, Error: failure}},
		}}}}.view(t, "backups"))
		if strings.Contains(text, "secret") || strings.Count(text, "refused") != 3 || !strings.Contains(text, `"state":"failed"`) ||
			!strings.Contains(text, `"url":"s3://bucket/prod","start":"\"a b\"","end":""`) {
			t.Error(text)
		}
	})
}

func TestTheLastGoodBackupIsTheOneInTheStorage(t *testing.T) {
	job := &pb.BackupJob{Id: "2", State: pb.BackupState_BACKUP_STATE_DONE, Progress: &pb.BackupProgress{MomentMs: 2}}
	older := &pb.StoredBackup{Id: "1", MomentMs: 1, ExpectedId: "2", CheckedMs: 3}
	for want, catalog := range map[string]*pb.BackupCatalog{
		`"last_good_unix_ms":0,`:                     {Jobs: []*pb.BackupJob{job}, LastGoodMs: 2},
		`"last_good_unix_ms":1,`:                     {Newest: older},
		`"id":"1","missing":"2","checked_unix_ms":3`: {Jobs: []*pb.BackupJob{job}, Stored: []*pb.StoredBackup{older}},
	} {
		if text := string(canned{responses: []proto.Message{&pb.BackupStatusResponse{Catalog: catalog}}}.view(t, "backups")); !strings.Contains(text, want) {
			t.Errorf("want %s in %s", want, text)
		}
	}
}

func TestACheckIsOKOnlyIfItHasFoundWhatItsNameSays(t *testing.T) {
	for want, c := range map[string]verdict.Check{
		"ok":        {Name: verdict.ZoneToSpare, OK: true, Detail: "any one zone may be lost"},
		"exposed":   {Name: verdict.ZoneToSpare, OK: true, Detail: verdict.NotProtected + " 9 shards from the loss of a zone"},
		"unchecked": {Name: verdict.ZoneToSpare, OK: true, Detail: verdict.NoZones},
		"warn":      {Name: verdict.ZoneToSpare, OK: true, Detail: verdict.SpreadingPrefix},
		"bad":       {Name: verdict.ZoneToSpare},
	} {
		if got := resultOf(c); got != want {
			t.Errorf("%+v is %q, want %q", c, got, want)
		}
	}
}

func TestAKeyInAGapOfTheIndexHasNoShard(t *testing.T) {
	right := &base.Descriptor{
		Shard: 3, Start: base.UserKey([]byte("m")), End: base.UserEnd(), Epoch: base.Epoch{ConfVer: 1, Version: 2},
		Replicas: []base.ReplicaDesc{{Replica: 1, Store: 1, Role: base.RoleVoter}}, NextReplicaID: 2,
	}
	index := canned{responses: []proto.Message{&pb.LookupResponse{Routes: []*pb.Route{{Descriptor_: right.Append(nil)}}}}}
	for key, want := range map[string]codes.Code{"a": codes.Unavailable, "m": codes.OK} {
		r := reader{Viewer: Viewer{Routes: pb.NewRouteServiceClient(index)}, query: query{key: string(base.UserKey([]byte(key)))}}
		if found, _, err := r.locate(t.Context()); status.Code(err) != want {
			t.Errorf("key %q: %v (%v), want %s", key, found, err, want)
		}
	}
}

// hiddenBackups lists events for a caller who is not an admin. The newest 48 are backups, which count against the limit.
type hiddenBackups struct{ pb.AdminServiceClient }

func (hiddenBackups) ListEvents(_ context.Context, req *pb.ListEventsRequest, _ ...grpc.CallOption) (*pb.ListEventsResponse, error) {
	return &pb.ListEventsResponse{Events: slices.Repeat([]*pb.ClusterEvent{{Topic: "nodes"}}, max(int(req.Limit)-48, 0))}, nil
}

func TestHiddenBackupsDoNotDisplaceOtherEvents(t *testing.T) {
	view, _, err := reader{Viewer: Viewer{Client: hiddenBackups{}}, query: query{limit: 20}}.eventlog(t.Context())
	if events := view.(object)["events"].([]any); err != nil || len(events) != 20 {
		t.Errorf("%d events (%v), want 20", len(events), err)
	}
}
