package console

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/verdict"
)

// readTimeout bounds the calls behind one view. The node gives a whole response 10 s.
const readTimeout = 8 * time.Second

// views has what the page can show. A view returns its content, and for how many intervals that stays fresh.
var views = map[string]func(reader, context.Context) (content any, intervals int, err error){
	"health": reader.health,
	"nodes":  reader.nodes,
	"shards": reader.shards,
	"heat":   reader.heat,
	"jobs":   reader.jobs,
	"job":    reader.job,
	"shard":  reader.shard,
	"node":   reader.node,

	"keyspaces":  reader.keyspaces,
	"backups":    reader.backups,
	"requests":   reader.requests,
	"eventlog":   reader.eventlog,
	"key":        reader.locate,
	"encryption": reader.encryption,

	"transactions": reader.transactions,
}

// query is a view with those parameters that it uses.
type query struct {
	view  string
	id    uint64        // shard, node, job
	after string        // shards: a routing key
	by    string        // heat
	back  time.Duration // heat
	key   string        // key: a routing key
	topic string        // eventlog
	limit uint32        // eventlog
	brief bool          // health: a large cluster leaves out the checks that its nodes pass
}

func parseQuery(view string, values url.Values) (q query, err error) {
	q.view = view
	switch view {
	case "shard", "node", "job":
		q.id, err = parseID("id", view[:1], values.Get("id"))
	case "shards":
		after, err := hex.DecodeString(values.Get("after"))
		if err != nil || len(after) > base.MaxKeySize+1 {
			return q, invalid("after: want the value of next from the previous page")
		}
		q.after = string(after)
	case "heat":
		if q.by = cmp.Or(values.Get("by"), "requests"); !slices.Contains([]string{"requests", "bytes", "cpu"}, q.by) {
			return q, invalid("by %.32q: want requests, bytes or cpu", q.by)
		}
		q.back, err = config.ParseDuration(cmp.Or(values.Get("back"), "15m"))
		if err != nil || q.back < time.Minute || q.back > 168*time.Hour {
			return q, invalid("back %.32q: want a time from 1m to 168h", values.Get("back"))
		}
	case "health":
		q.brief = values.Has("brief")
	case "key":
		key, err := parseKey(values.Get("key"))
		q.key = string(key)
		return q, err
	case "eventlog":
		limit, err := strconv.ParseUint(cmp.Or(values.Get("limit"), "100"), 10, 32)
		if err != nil || limit == 0 || limit > maxEvents {
			return q, invalid("limit %.32q: want a number from 1 to %d", values.Get("limit"), maxEvents)
		}
		if q.limit, q.topic = uint32(limit), values.Get("topic"); len(q.topic) > 32 { // the node knows the topics
			return q, invalid("topic %.32q: want a topic such as nodes", q.topic)
		}
	default:
		if views[view] == nil {
			err = invalid("view %.32q: want one of %s", view, strings.Join(slices.Sorted(maps.Keys(views)), ", "))
		}
	}
	return q, err
}

// parseID reads an id such as s12, with or without its letter.
func parseID(what, letter, text string) (uint64, error) {
	id, err := strconv.ParseUint(strings.TrimPrefix(strings.ToLower(text), letter), 10, 64)
	if err != nil || id == 0 {
		return 0, invalid("%s %.32q: want an id such as %s2", what, text, letter)
	}
	return id, nil
}

// parseKey reads a user key as keyText shows it, and returns its routing key.
func parseKey(text string) (key []byte, err error) {
	if strings.HasPrefix(text, `"`) {
		text, err = strconv.Unquote(text)
	}
	switch {
	case err != nil || text == "":
		return nil, invalid(`key: want text, or a quoted key such as "a\x00"`)
	case len(text) > base.MaxKeySize:
		return nil, invalid("the key has %d bytes; the limit is %d", len(text), base.MaxKeySize)
	}
	return base.UserKey([]byte(text)), nil
}

func (c *Console) serveView(name string) handler {
	return func(w http.ResponseWriter, r *http.Request, v Viewer) error {
		q, err := parseQuery(name, r.URL.Query())
		if err != nil {
			return err
		}
		s, err := c.cached(r.Context(), v, q)
		if err != nil {
			return status.FromContextError(err).Err()
		}
		if s.err == nil {
			_, _ = w.Write(s.body) // the client has gone
		}
		return s.err
	}
}

// cached returns a view as a viewer may see it. It fails only with ctx; other errors are in the snapshot.
func (c *Console) cached(ctx context.Context, v Viewer, q query) (*cachedView, error) {
	return c.cache.get(ctx, cacheKey{v.Scope, q}, func() *cachedView {
		c.refreshes.Inc()
		ctx, cancel := context.WithTimeout(ctx, readTimeout)
		defer cancel()
		content, intervals, err := views[q.view](reader{v, q, c.cfg.Backend}, ctx)
		s := &cachedView{err: err}
		if err == nil {
			s.body, s.err = json.Marshal(content)
		}
		if s.err != nil {
			s.body, intervals = errorJSON(s.err), 2
		} else {
			s.shards, _ = content.(*shardPage)
		}
		s.expires = time.Now().Add(time.Duration(intervals) * c.cfg.Interval)
		return s
	})
}

// reader reads one view for one viewer.
type reader struct {
	Viewer
	query
	backend Backend
}

// nodesPerInterval spaces out the views that list or ask every node, so that their cost per second does not grow with the cluster.
const nodesPerInterval = 16

// shardIntervals spaces out the views for which the meta leader walks over all shards.
func shardIntervals(shards int) int { return min(1+shards/5000, 30) }

func (r reader) nodes(ctx context.Context) (any, int, error) {
	top, err := r.Client.Top(ctx, &pb.TopRequest{Shards: 8})
	return toObject(top), max(shardIntervals(int(top.GetShardCount())), len(top.GetNodes())/nodesPerInterval), err
}

func (r reader) heat(ctx context.Context) (any, int, error) {
	heat, err := r.Client.HotMap(ctx, &pb.HotMapRequest{BackMs: uint64(r.back.Milliseconds()), By: r.by, Columns: 60, Rows: 96})
	return toObject(heat), 5, err
}

// maxEvents is the most that ListEvents returns.
const maxEvents = 1000

// hiddenEvents is how many more events the console requests for a viewer who is not an admin. The node removes the events of
// backups after it has applied the limit, so the latest backups and restores would otherwise displace all other events.
const hiddenEvents = 100

func (r reader) eventlog(ctx context.Context) (any, int, error) {
	req := &pb.ListEventsRequest{Limit: r.limit, Topic: r.topic}
	if !r.Admin && r.topic == "" {
		req.Limit += hiddenEvents
	}
	list, err := r.Client.ListEvents(ctx, req)
	if len(list.GetEvents()) > int(r.limit) {
		list.Events = list.Events[:r.limit]
	}
	return toObject(list), 2 + int(r.limit)/250, err
}

// locate finds the shard of a key as a client does, so a viewer needs a right to the key. It leaves out the shard's bounds, which
// the viewer may have no right to read.
func (r reader) locate(ctx context.Context) (any, int, error) {
	if r.Routes == nil {
		return nil, 0, status.Error(codes.FailedPrecondition, "this console cannot look up keys")
	}
	found, err := r.Routes.Lookup(ctx, &pb.LookupRequest{Key: []byte(r.key), Limit: 1})
	if err != nil {
		return nil, 0, err
	}
	notIndexed := status.Error(codes.Unavailable, "the shard index has no shard for the key yet: try again")
	if len(found.Routes) == 0 {
		return nil, 0, notIndexed
	}
	d, _, err := base.DecodeDescriptor(found.Routes[0].Descriptor_)
	if err != nil {
		return nil, 0, status.Errorf(codes.Internal, "look up the key: %v", err)
	}
	if !d.Contains([]byte(r.key)) { // the index may have only the right half of a split so far
		return nil, 0, notIndexed
	}
	replicas := make([]object, len(d.Replicas))
	for i, r := range d.Replicas {
		replicas[i] = object{"node_id": r.Store, "role": r.Role.String(), "address": found.Addresses[uint64(r.Store)]}
	}
	return object{"key": keyText([]byte(r.key)), "shard_id": d.Shard, "leader": found.Routes[0].Leader, "replicas": replicas}, 1, nil
}

// keyspaces is refreshed less often if there are many, because the node reads the head of each.
func (r reader) keyspaces(ctx context.Context) (any, int, error) {
	if r.Keyspaces == nil {
		return toObject(&pb.ListKeyspacesResponse{}), 2, nil
	}
	list, err := r.Keyspaces.ListKeyspaces(ctx, &pb.ListKeyspacesRequest{})
	return toObject(list), 2 + len(list.GetKeyspaces())/100, err
}

// jobs returns the running jobs, then the latest ended ones, and the state of the placement driver.
func (r reader) jobs(ctx context.Context) (any, int, error) {
	jobs, seen := []object{}, map[uint64]bool{}
	// A long job may be older than all of the latest ones.
	for _, req := range []*pb.ListJobsRequest{{Running: true, Limit: 100}, {Limit: 40}} {
		list, err := r.Client.ListJobs(ctx, req)
		if err != nil {
			return nil, 0, err
		}
		for _, j := range list.Jobs {
			if !seen[j.JobId] {
				seen[j.JobId] = true
				jobs = append(jobs, jobObject(j))
			}
		}
	}
	return object{"jobs": jobs, "driver": part(r.Client.BalanceStatus(ctx, &pb.BalanceStatusRequest{}))}, 1, nil
}

func (r reader) job(ctx context.Context) (any, int, error) {
	resp, err := r.Client.GetJob(ctx, &pb.GetJobRequest{JobId: r.id})
	return jobObject(resp.GetJob()), 1, err
}

func jobObject(j *pb.Job) object {
	const maxKeys = 8 // a split may name many thousands
	keys := len(j.GetSpec().GetKeys())
	if keys > maxKeys {
		j.Spec.Keys = j.Spec.Keys[:maxKeys]
	}
	job := toObject(j)
	job["key_count"] = keys
	return job
}

// encryption asks every node. A node reads the header of each of its files for that, so many files space the view out.
func (r reader) encryption(ctx context.Context) (any, int, error) {
	if !r.Admin { // otherwise each node would deny the call, and audit that
		return nil, 0, status.Error(codes.PermissionDenied, "the encryption of the nodes is for admins")
	}
	list, err := r.Client.ListNodes(ctx, &pb.ListNodesRequest{})
	members := slices.DeleteFunc(list.GetNodes(), func(n *pb.NodeInfo) bool { return n.Commission == "removed" })
	reports := make([]*pb.EncryptionResponse, len(members))
	nodes := make([]object, len(members))
	var wg sync.WaitGroup
	for i, n := range members {
		wg.Go(func() {
			err := status.Error(codes.Unavailable, "the node is down")
			if n.Alive {
				reports[i], err = r.Client.Encryption(ctx, &pb.EncryptionRequest{NodeId: n.NodeId})
			}
			nodes[i] = part(reports[i], err)
			nodes[i]["node_id"], nodes[i]["name"] = n.NodeId, n.Name
		})
	}
	wg.Wait()
	const filesPerInterval = 200
	mostFiles := 0
	for _, report := range reports {
		for _, use := range report.GetUses() {
			mostFiles = max(mostFiles, int(use.Files))
		}
	}
	return object{"nodes": nodes}, max(5, mostFiles/filesPerInterval, len(nodes)/nodesPerInterval), err
}

// shard asks its requests at the same time, because a shard in trouble lets some of them run into the time-out.
func (r reader) shard(ctx context.Context) (any, int, error) {
	var why, log, hot object
	var wg sync.WaitGroup
	wg.Go(func() { why = part(r.Client.Why(ctx, &pb.WhyRequest{Subject: &pb.WhyRequest_ShardId{ShardId: r.id}})) })
	wg.Go(func() { log = part(r.Client.ShardLog(ctx, &pb.ShardLogRequest{ShardId: r.id, Limit: 20})) })
	wg.Go(func() { hot = part(r.Client.HotKeys(ctx, &pb.HotKeysRequest{ShardId: r.id, Limit: 5})) })
	describe, err := r.Client.DescribeShard(ctx, &pb.DescribeShardRequest{ShardId: r.id})
	wg.Wait()
	// A shard that was merged away still has its history.
	if denied(err) || status.Code(err) == codes.NotFound && log["error"] != nil {
		return nil, 0, err
	}
	return object{"describe": part(describe, err), "why": why, "log": log, "hot": hot}, 2, nil
}

func (r reader) node(ctx context.Context) (any, int, error) {
	why, err := r.Client.Why(ctx, &pb.WhyRequest{Subject: &pb.WhyRequest_NodeId{NodeId: r.id}})
	return object{"why": toObject(why)}, 2, err
}

// checkRow is a check with the word that the page shows for it.
type checkRow struct {
	verdict.Check
	Result string `json:"result"`
}

// resultOf says "ok" only of a check that has found what its name says.
func resultOf(c verdict.Check) string {
	switch {
	case !c.OK:
		return "bad"
	case c.Warns():
		return "warn"
	case c.Exposed():
		return "exposed"
	case c.Detail == verdict.NoZones:
		return "unchecked"
	}
	return "ok"
}

// report returns the checks with the verdict of `shardctl health`. from counts the shards if the verdict depends on them.
func (r reader) report(ctx context.Context, from pb.AdminServiceClient, s *verdict.Survey) object {
	level, why := verdict.Judge(s.Checks, func(silent []uint64) (*pb.ClusterStatusResponse, error) {
		return from.ClusterStatus(ctx, &pb.ClusterStatusRequest{Details: true, SilentNodes: silent})
	})
	isBrief := r.brief && s.Large()
	checks := []checkRow{}
	for _, c := range s.Checks {
		if !isBrief || !c.OK || c.Warns() || c.Where == "cluster" {
			checks = append(checks, checkRow{c, resultOf(c)})
		}
	}
	passes := verdict.Failed(s.Checks) == 0
	return object{"ok": passes, "verdict": level.String(), "why": why, "checks": checks, "check_count": len(s.Checks)}
}

// health asks the cluster and every node.
func (r reader) health(ctx context.Context) (any, int, error) {
	self, err := r.Client.NodeStatus(ctx, &pb.NodeStatusRequest{})
	if err != nil {
		return nil, 0, err
	}
	if self.ClusterId == "" {
		missing := verdict.Check{Where: "cluster", Name: "exists",
			Detail: "this node belongs to no cluster yet: start it with --join or, if there is no cluster yet, run `shardctl init`"}
		return r.report(ctx, r.Client, &verdict.Survey{Checks: []verdict.Check{missing}}), 1, nil
	}
	asker := verdict.Asker{NoResponse: noResponse, At: func(n *pb.NodeInfo) (verdict.Node, error) {
		if n.NodeId == self.NodeId {
			return askedNode{r.Client}, nil
		}
		peer, err := r.backend.Peer(n.Address)
		return askedNode{peer}, err
	}}
	checking, cancel := context.WithTimeout(ctx, readTimeout*3/4) // a node that hangs must leave time for the verdict
	defer cancel()
	s := asker.Survey(checking, askedNode{r.Client}, self, readTimeout/2)
	if denied(s.Err) {
		return nil, 0, s.Err
	}
	if s.Status == nil {
		last := &s.Checks[len(s.Checks)-1]
		last.Detail = strings.TrimSuffix(last.Detail, fmt.Sprint(": ", s.Err)) + // the other checks name the cause more plainly
			". This is the view of one node. Run `shardctl health` on a machine that reaches all nodes."
	}
	from := r.Client
	if s.Via != "" && r.Admin { // this node is cut off
		from, err = r.backend.Peer(s.Via)
		if err != nil {
			return nil, 0, err
		}
	}
	return r.report(ctx, from, s), max(2, len(s.Nodes)/nodesPerInterval, shardIntervals(int(s.Status.GetShards()))), nil
}

func noResponse(address string, err error) string {
	reason := status.Convert(err).Message()
	if _, cause, ok := strings.Cut(reason, "connect: "); ok { // gRPC wraps the cause in three layers
		reason = strings.TrimSuffix(cause, `"`)
	}
	return "no response from " + address + ": " + reason
}

// askedNode implements verdict.Node.
type askedNode struct{ client pb.AdminServiceClient }

func (n askedNode) NodeStatus(ctx context.Context) (*pb.NodeStatusResponse, error) {
	return n.client.NodeStatus(ctx, &pb.NodeStatusRequest{})
}

func (n askedNode) ClusterStatus(ctx context.Context) (*pb.ClusterStatusResponse, error) {
	return n.client.ClusterStatus(ctx, &pb.ClusterStatusRequest{})
}

func (n askedNode) Health(ctx context.Context) (*pb.HealthResponse, error) {
	return n.client.Health(ctx, &pb.HealthRequest{})
}

func (n askedNode) Findings(ctx context.Context) (*pb.HealthResponse, error) {
	return n.client.Health(ctx, &pb.HealthRequest{Findings: true, WithoutPeers: true})
}

type object = map[string]any

// toObject returns a message with the field names of admin.proto. Unlike protojson it keeps numbers as numbers, and shows
// bytes as keys: in the responses that the console passes on, all bytes are routing keys. A fixed64 is a random id, which is too
// large for JavaScript's numbers. It is shown in hex, as shardctl does, and is empty if it is 0.
func toObject(message proto.Message) object {
	m := message.ProtoReflect()
	out := object{}
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		switch v := m.Get(f); {
		case f.IsList():
			list := make([]any, v.List().Len())
			for j := range list {
				list[j] = toValue(v.List().Get(j))
			}
			out[f.TextName()] = list
		case f.IsMap():
			pairs := object{}
			for key, value := range v.Map().Range {
				pairs[key.String()] = toValue(value)
			}
			out[f.TextName()] = pairs
		case f.Kind() == protoreflect.Fixed64Kind:
			out[f.TextName()] = ""
			if v.Uint() != 0 {
				out[f.TextName()] = fmt.Sprintf("%016x", v.Uint())
			}
		case f.Message() == nil || m.Has(f):
			out[f.TextName()] = toValue(v)
		}
	}
	return out
}

func toValue(v protoreflect.Value) any {
	switch x := v.Interface().(type) {
	case protoreflect.Message:
		return toObject(x.Interface())
	case []byte:
		return keyText(x)
	default:
		return x
	}
}

// maxKey is how many bytes of a key are shown.
const maxKey = 128

// keyText shows a routing key as shardctl does: in quotes with Go's escapes unless it is plain text. An open end is empty.
func keyText(key []byte) string {
	if len(key) <= 1 {
		return ""
	}
	text := string(key[1:])
	if len(text) > maxKey {
		return strconv.Quote(text[:maxKey]) + "…"
	}
	if quoted := strconv.Quote(text); len(quoted) != len(text)+2 || strings.Contains(text, " ") {
		return quoted
	}
	return text
}

// part returns one of several responses in a view, or its error: the others are still worth showing.
func part(m proto.Message, err error) object {
	if err != nil {
		return errorObject(err)
	}
	return toObject(m)
}

func errorObject(err error) object {
	s := status.Convert(err)
	return object{"error": s.Message(), "code": s.Code().String()}
}

func errorJSON(err error) []byte {
	body, _ := json.Marshal(errorObject(err)) // strings always encode
	return body
}
