package console

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"mime"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/userfile"
	"github.com/shardd/shardd/internal/verdict"
)

// action is a button of the page.
type action struct {
	Title string `json:"title"`
	// Command is the shardctl line that does the same. The names in braces are the arguments of the action.
	Command string `json:"command"`
	// DryRun says that the action can show its plan first.
	DryRun bool `json:"dry_run"`
}

var actions = map[string]action{
	"split":           {"Split in half", "shardctl shards split {shard}", true},
	"split-at":        {"Split at a key", "shardctl shards split {shard} --at {key}", true},
	"merge":           {"Merge with next", "shardctl shards merge {shard}", true},
	"move":            {"Move a replica", "shardctl shards move {shard} --from {from} --to {to}", true},
	"add-replica":     {"Add a replica", "shardctl shards add-replica {shard} --to {to}", true},
	"remove-replica":  {"Remove a replica", "shardctl shards remove-replica {shard} --from {from}", true},
	"transfer-leader": {"Transfer leader", "shardctl shards transfer-leader {shard} --to {to}", false},
	"verify":          {"Verify", "shardctl verify --shard {shard}", true},
	"drain":           {"Drain", "shardctl nodes drain {node}", true},
	"undrain":         {"Undrain", "shardctl nodes undrain {node}", false},
	"decommission":    {"Decommission", "shardctl nodes decommission {node}", true},
	"recommission":    {"Recommission", "shardctl nodes recommission {node}", false},
	"cancel":          {"Cancel job", "shardctl jobs cancel {job}", false},
	"pause":           {"Pause the driver", "shardctl balance pause", false},
	"resume":          {"Resume the driver", "shardctl balance resume", false},
}

const (
	maxActionBytes = 32 << 10 // the longest key fits, with each byte escaped
	actionTimeout  = 20 * time.Second
)

type actionRequest struct {
	Action string            `json:"action"`
	Args   map[string]string `json:"args"`
	DryRun bool              `json:"dry_run"`

	// parse sets these.
	ids map[string]uint64
	key []byte
}

func (c *Console) serveAction(w http.ResponseWriter, r *http.Request, v Viewer) error {
	// A form of another site cannot send this type.
	if kind, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type")); kind != "application/json" {
		return invalid("an action needs Content-Type: application/json")
	}
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxActionBytes))
	if err == nil {
		body, err = userfile.Decode(body)
	}
	if err != nil {
		return invalid("read the body: %v", err)
	}
	var req actionRequest
	in := json.NewDecoder(bytes.NewReader(body))
	in.DisallowUnknownFields() // a mistyped dry_run must not act
	if err := in.Decode(&req); err != nil {
		return invalid(`%v: want a body such as {"action": "drain", "args": {"node": "n2"}, "dry_run": true}`, err)
	}
	if err := req.parse(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), actionTimeout)
	defer cancel()
	resp, err := req.call(ctx, v.Client)
	var warnings []string
	if err == nil {
		warnings = req.warnings(ctx, v.Client, resp)
	}
	if !req.DryRun {
		c.cfg.Logger.Info("console action", "action", req.Action, "who", v.Name, "from", r.RemoteAddr, "outcome", status.Code(err).String())
	}
	if gone := allowWrite(r.Context(), http.NewResponseController(w)); gone != nil {
		return gone
	}
	if err != nil {
		return err
	}
	out := toObject(resp)
	out["warnings"] = warnings
	return writeJSON(w, out)
}

// warnings returns what shardctl prints beside the result of the action's command.
func (r *actionRequest) warnings(ctx context.Context, admin pb.AdminServiceClient, resp proto.Message) []string {
	var objection, aboutDrain string
	if started, ok := resp.(interface{ GetJob() *pb.Job }); ok && r.Action != "cancel" {
		objection = started.GetJob().GetSpec().GetReason()
	}
	if r.Action == "drain" {
		st, err := admin.ClusterStatus(ctx, &pb.ClusterStatusRequest{})
		aboutDrain = verdict.DrainWarning(st)
		if err != nil {
			aboutDrain = verdict.WarningPrefix + "it is not known whether the cluster can spare the node: " + status.Convert(err).Message()
		}
	}
	return slices.DeleteFunc([]string{objection, aboutDrain}, func(text string) bool { return text == "" })
}

// parse checks that the request has exactly the arguments of its action, and reads them.
func (r *actionRequest) parse() (err error) {
	a, ok := actions[r.Action]
	switch {
	case !ok:
		return invalid("action %.32q is not known: %sapi/session lists the actions", r.Action, Path)
	case r.DryRun && !a.DryRun:
		return invalid("%s has no dry run", r.Action)
	case len(r.Args) != strings.Count(a.Command, "{"):
		return invalid("%s takes the arguments in braces: %s", r.Action, a.Command)
	}
	r.ids = map[string]uint64{}
	for name, letter := range map[string]string{"shard": "s", "node": "n", "from": "n", "to": "n", "job": "j"} {
		if strings.Contains(a.Command, "{"+name+"}") {
			if r.ids[name], err = parseID(name, letter, r.Args[name]); err != nil {
				return err
			}
		}
	}
	if strings.Contains(a.Command, "{key}") {
		r.key, err = parseKey(r.Args["key"])
	}
	return err
}

func (r *actionRequest) call(ctx context.Context, admin pb.AdminServiceClient) (proto.Message, error) {
	spec := &pb.JobSpec{Kind: r.Action, ShardId: r.ids["shard"], FromNode: r.ids["from"], ToNode: r.ids["to"]}
	switch r.Action {
	case "transfer-leader":
		return admin.TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: spec.ShardId, ToNode: spec.ToNode})
	case "undrain":
		return admin.Undrain(ctx, &pb.UndrainRequest{NodeId: r.ids["node"]})
	case "decommission":
		return admin.DecommissionNode(ctx, &pb.DecommissionNodeRequest{NodeId: r.ids["node"], DryRun: r.DryRun})
	case "recommission":
		return admin.RecommissionNode(ctx, &pb.RecommissionNodeRequest{NodeId: r.ids["node"]})
	case "cancel":
		return admin.CancelJob(ctx, &pb.CancelJobRequest{JobId: r.ids["job"]})
	case "pause":
		return admin.SetBalance(ctx, &pb.SetBalanceRequest{Pause: []string{"all"}})
	case "resume":
		return admin.SetBalance(ctx, &pb.SetBalanceRequest{Resume: []string{"all"}})
	case "drain":
		spec.FromNode = r.ids["node"]
	case "split-at":
		spec.Kind, spec.Keys = "split", [][]byte{r.key}
	}
	return admin.StartJob(ctx, &pb.StartJobRequest{Spec: spec, DryRun: r.DryRun})
}
