package diagnose

import (
	"archive/zip"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/cluster"
	"github.com/shardd/shardd/cmd/shardctl/internal/doctor"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/jobs"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/redact"
)

func newDebugZip(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "zip [FILE]",
		Short: "Collect a bug report from all nodes, without keys, values or secrets",
		Long: `Collect a bug report in a zip file. It contains the cluster's status, health, doctor results, shards, locks, jobs,
rules and placement driver state. For each node, it contains the settings, measurements, metrics, goroutines and
recent log lines. FILE must not exist yet, and is shardd-debug-TIME.zip by default.

Values, tokens, certificates, the access document and the audit log are not collected. Keys are replaced by key-1,
key-2 and so on, and a message is truncated where a key may begin. Addresses, paths, labels, and the names of nodes,
rules and job authors are kept.

One reachable endpoint is enough. Anything that could not be collected is listed in the output and in manifest.json,
and does not make the command fail. --timeout applies to each request.`,
		Example: "  shardctl debug zip\n  shardctl debug zip incident.zip --timeout 1m",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			b := &bundle{o: o, at: time.Now().UTC(), missing: []string{}}
			name := b.at.Format("shardd-debug-20060102-150405.zip")
			if len(args) > 0 {
				name = args[0]
			}
			if err := b.save(c.Context(), name); err != nil {
				return o.Explain(c.Context(), err)
			}
			return render.Printf(c, o.JSON(), map[string]any{"file": name, "entries": b.entries, "missing": b.missing},
				"%s: %d files, without keys, values and secrets\n%s", name, b.entries, render.Section("not collected", b.missing))
		},
	}
}

const (
	// mostDescribed bounds the shards whose replicas are asked for their state.
	mostDescribed = 32
	mostJobs      = 1000
	// askAtOnce bounds the requests in flight, and so the responses in memory.
	askAtOnce = 16
)

// bundle is a zip file in the making. Whatever the cluster says is redacted before it is added.
type bundle struct {
	o     *env.Conn
	a     *admin.Client
	at    time.Time
	asks  sync.WaitGroup
	slots chan struct{}

	mu      sync.Mutex // guards the rest
	zip     *zip.Writer
	keys    redact.Keys
	entries int
	missing []string
	err     error // the first one of writing
}

// save leaves no file behind if it fails.
func (b *bundle) save(ctx context.Context, name string) (err error) {
	if b.a, err = b.o.OpenAdmin(); err != nil {
		return err
	}
	defer b.a.Close()
	if name == "-" {
		return cli.Usagef("the zip file cannot be written to standard output: name a file")
	}
	f, err := cli.CreateFile(name, false)
	if err != nil {
		return err
	}
	defer func() { err = f.Finish(err) }()
	s, err := takeSurvey(ctx, b.o, b.a)
	if err != nil {
		return err
	}
	b.zip, b.slots = zip.NewWriter(f), make(chan struct{}, askAtOnce)
	s.MetaError = redact.Text(s.MetaError)
	for i, n := range s.Nodes {
		dir := "nodes/" + render.NodeName(n.ID) + "/"
		if n.ID == 0 {
			dir = fmt.Sprintf("nodes/endpoint-%d/", i+1)
		}
		b.addNode(ctx, dir, n, b.a.At(cmp.Or(s.endpoint[n], n.Relay, n.Address)))
	}
	report := toDoctorJSON(s, nil, false) // of what addNode has redacted
	b.add("doctor.txt", []byte(doctorText(report, true)))
	b.add("doctor.json", report)
	b.ask(ctx, "health.json", b.health)
	b.ask(ctx, "locks.json", b.locks)
	if s.MetaError == "" {
		b.addCluster(ctx)
	} else {
		b.lack("cluster/", "the meta shard does not answer: "+s.MetaError)
	}
	b.asks.Wait()
	b.add("manifest.json", map[string]any{"time": b.at, "shardctl": cli.ReadVersion(), "missing": b.missing})
	return cmp.Or(ctx.Err(), b.err, b.zip.Close())
}

// add writes an entry: bytes as they are, anything else as JSON.
func (b *bundle) add(name string, content any) {
	b.mu.Lock()
	defer b.mu.Unlock()
	w, err := b.zip.CreateHeader(&zip.FileHeader{Name: name, Method: zip.Deflate, Modified: b.at})
	if m, ok := content.(proto.Message); ok && err == nil {
		content, err = protojson.MarshalOptions{Multiline: true, UseProtoNames: true}.Marshal(m)
	}
	if raw, ok := content.([]byte); ok && err == nil {
		_, err = w.Write(raw)
	} else if err == nil {
		err = cli.JSON(w, content)
	}
	b.entries, b.err = b.entries+1, cmp.Or(b.err, err)
}

func (b *bundle) lack(name, why string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.missing = append(b.missing, name+": "+redact.Text(why))
}

func (b *bundle) redact(m proto.Message) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.keys.Message(m)
}

// ask adds the response to a request, in the background. It redacts a protobuf message; question must redact anything else.
func (b *bundle) ask(ctx context.Context, name string, question func(context.Context) (any, error)) {
	b.asks.Go(func() {
		b.slots <- struct{}{}
		defer func() { <-b.slots }()
		ctx, cancel := context.WithTimeout(ctx, b.o.Timeout)
		defer cancel()
		response, err := question(ctx)
		if err != nil {
			b.lack(name, cause(err))
			return
		}
		if m, ok := response.(proto.Message); ok {
			b.redact(m)
		}
		b.add(name, response)
	})
}

func (b *bundle) addNode(ctx context.Context, dir string, n *doctor.Node, at *admin.Client) {
	if n.Error = redact.Text(n.Error); n.Error != "" {
		b.lack(dir, n.Error)
		return
	}
	itself := at
	if n.Relay != "" {
		itself = b.a.At(n.Address) // nodes do not pass Liveness on, so it needs a tunnel
	}
	if n.ID != 0 {
		b.ask(ctx, dir+"liveness.json", func(ctx context.Context) (any, error) { return itself.Liveness(ctx) })
	}
	b.redact(n.Report)
	b.add(dir+"node.json", n.Report)
	b.ask(ctx, dir+"metrics.txt", func(ctx context.Context) (any, error) {
		info, err := at.DebugInfo(ctx, n.ID) // the node has redacted it
		if err == nil {
			b.add(dir+"goroutines.txt", info.GetGoroutines())
			b.add(dir+"log.jsonl", info.GetLog())
		}
		return info.GetMetrics(), err
	})
}

func (b *bundle) health(ctx context.Context) (any, error) {
	checks, err := cluster.Health(ctx, b.a, b.o)
	if len(checks) == 0 {
		return nil, err
	}
	for i := range checks {
		checks[i].Detail = redact.Text(checks[i].Detail)
	}
	return map[string]any{"ok": err == nil, "checks": checks}, nil
}

func (b *bundle) locks(ctx context.Context) (any, error) {
	r, err := b.a.ListLocks(ctx, &sharddv1.ListLocksRequest{Limit: mostLocks})
	if err != nil {
		return nil, err
	}
	b.redact(r)
	return toLocksJSON(r), nil
}

func (b *bundle) addCluster(ctx context.Context) {
	b.ask(ctx, "cluster/status.json", func(ctx context.Context) (any, error) { return b.a.ClusterStatus(ctx) })
	b.ask(ctx, "cluster/upgrade.json", func(ctx context.Context) (any, error) { return b.a.ClusterVersion(ctx) })
	b.ask(ctx, "cluster/balance.json", func(ctx context.Context) (any, error) { return b.a.BalanceStatus(ctx) })
	b.ask(ctx, "cluster/rules.json", b.rules)
	b.ask(ctx, "cluster/jobs.json", func(ctx context.Context) (any, error) {
		list, err := b.a.ListJobs(ctx, false, mostJobs)
		for _, j := range list {
			b.redact(j)
		}
		return render.ListOf(list, jobs.ToJSON), err
	})
	b.ask(ctx, "cluster/shards.json", func(listing context.Context) (any, error) {
		var out []render.ShardJSON
		described := 0
		for s, err := range b.a.ListShards(listing) {
			if err != nil {
				return nil, err
			}
			b.redact(s)
			out = append(out, render.ToShardJSON(s))
			if described < mostDescribed && (render.IsSystem(s.GetStart()) || s.GetLeader() == 0 || s.GetMergingInto() != 0) {
				described++
				b.describe(ctx, s.GetShardId())
			}
		}
		return out, nil
	})
}

func (b *bundle) describe(ctx context.Context, shard uint64) {
	b.ask(ctx, "cluster/replicas/"+render.ShardName(shard)+".json", func(ctx context.Context) (any, error) {
		d, err := b.a.DescribeShard(ctx, shard)
		if err == nil {
			d.Shard = nil // shards.json has it
		}
		return d, err
	})
}

// rules returns the placement rules as values, which have no comments or anchors in which a key could stand.
func (b *bundle) rules(ctx context.Context) (any, error) {
	r, err := b.a.GetZones(ctx)
	if err != nil {
		return nil, err
	}
	var rules map[string]any
	if yaml.Unmarshal([]byte(r.GetYaml()), &rules) != nil {
		return nil, errors.New("the rules cannot be parsed") // the parser would quote them
	}
	hidePrefixes(rules)
	return rules, nil
}

func hidePrefixes(v any) {
	switch v := v.(type) {
	case []any:
		for _, e := range v {
			hidePrefixes(e)
		}
	case map[string]any:
		for name, e := range v {
			if name == "prefix" || name == "delimiter" {
				v[name] = redact.Placeholder
			}
			hidePrefixes(e)
		}
	}
}
