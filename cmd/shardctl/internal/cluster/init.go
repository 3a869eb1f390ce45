package cluster

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
)

type initFlags struct {
	splits []string
	file   string
	shards int
	hex    bool
}

func newInit(o *env.Conn) *cobra.Command {
	var f initFlags
	c := &cobra.Command{
		Use:   "init [ADDR ...] [--shards N | --split KEY ... | --splits-file FILE]",
		Short: "Create a cluster from one or more new nodes",
		Long: `Create a cluster from nodes that were started but belong to no cluster yet. With several addresses, every shard gets a
replica on each node. With one address, that node stores the only replica of each shard. You may omit ADDR if there is
only one endpoint. More nodes can join at any time with "shardd start --join ADDR", and the placement driver then adds
replicas as the placement rules require.

It is safe to repeat the command: an existing cluster is not changed. If a node does not listen yet, the command waits
for up to half of --timeout.

Shards split automatically as they grow, so split in advance only if you expect a heavy load. --shards divides the keys
evenly by their first two bytes. If your keys share a prefix, choose the split keys with --split or --splits-file. The
file has one key per line, quoted as shardctl prints keys, or in hex digits with --hex.`,
		Example: `  shardctl init 127.0.0.1:7400 --shards 16
  shardctl init a:7400 b:7400 c:7400 --split g --split n --split t
  shardctl bench ycsb splits --shards 16 | shardctl init a:7400 b:7400 c:7400 --splits-file -`,
		Args: cobra.ArbitraryArgs,
		RunE: func(c *cobra.Command, args []string) error {
			splits, err := f.keys(c.InOrStdin(), c.ErrOrStderr())
			if err != nil {
				return err
			}
			nodes, err := addresses(args, o.Endpoints)
			if err != nil {
				return err
			}
			named := len(args) > 0
			asked := *o
			asked.Cluster = "" // a new node has no cluster ID yet
			if named {
				asked.Endpoints = waysTo(c.Context(), o, nodes)
			}
			return asked.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				if named {
					awaitListening(ctx, asked.Endpoints, o.Network.Probe)
				} else {
					awaitListening(ctx, nodes, o.Network.Probe)
					founder, err := soleFounder(o)
					if err != nil {
						return err
					}
					nodes = []string{founder}
				}
				r, err := a.Init(ctx, nodes, splits)
				if err != nil {
					return err
				}
				state := render.Either(r.GetExisted(), "existed before, left as it is", "made")
				text := fmt.Sprintf("cluster %s: %s, %s\n", r.GetClusterId(), state, base.Count(r.GetShards(), "shard"))
				if len(nodes) == 1 && !r.GetExisted() {
					text += fmt.Sprintf(growText, nodes[0]+o.NodeTLSFlags())
				}
				out := map[string]any{"cluster_id": r.GetClusterId(), "existed": r.GetExisted(), "shards": r.GetShards(), "nodes": nodes}
				return render.Print(c, o.JSON(), out, nil, text)
			})
		},
	}
	fl := c.Flags()
	fl.IntVar(&f.shards, "shards", 0, "divide the keys evenly by their first two bytes into this many shards")
	fl.StringArrayVar(&f.splits, "split", nil, "key at which a new shard starts; may be repeated")
	fl.StringVar(&f.file, "splits-file", "", "file with one split key or # comment per line; - reads standard input")
	fl.BoolVar(&f.hex, "hex", false, "the keys of --split and --splits-file are hex digits")
	c.MarkFlagsMutuallyExclusive("shards", "split")
	c.MarkFlagsMutuallyExclusive("shards", "splits-file")
	return c
}

// waysTo returns the endpoints for creating a cluster of nodes. These are the nodes themselves, so that the user need not pass
// --endpoints too. If they cannot be reached, an endpoint may be a forwarded port to one of them.
func waysTo(ctx context.Context, o *env.Conn, nodes []string) []string {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if slices.Contains(ctxutil.Gather(nodes, func(addr string) error { return o.Network.Probe(ctx, addr) }), nil) {
		return nodes
	}
	for i, st := range o.EndpointStatuses() {
		if slices.Contains(nodes, st.GetAddress()) && !slices.Contains(nodes, o.Endpoints[i]) {
			return o.Endpoints[i : i+1]
		}
	}
	return nodes
}

// soleFounder returns the address that the first endpoint advertises. It fails if a new cluster of that node would leave another
// endpoint out: the rows would have one copy although several nodes are meant, or the endpoints would lead to two clusters.
func soleFounder(o *env.Conn) (string, error) {
	all := o.EndpointStatuses()
	founder := cmp.Or(all[0].GetAddress(), o.Endpoints[0]) // if it does not respond, Init reports why
	if all[0].GetClusterId() != "" {
		return founder, nil
	}
	var nodes []string
	for i, st := range all {
		if st.GetClusterId() != "" && all[0] == nil {
			return st.GetAddress(), nil // Init finds that the cluster exists
		}
		if st.GetClusterId() != "" {
			return "", cli.Fail(cli.ExitConflict, fmt.Sprintf("Nothing was changed. Start the node with --join %s. If you do want a second "+
				"cluster, pass the node's address to init.", st.GetAddress()), "the node at %s is empty, but the endpoint %s belongs to cluster %s",
				o.Endpoints[0], o.Endpoints[i], st.GetClusterId())
		}
		address := cmp.Or(st.GetAddress(), o.Endpoints[i])
		if !slices.Contains(nodes, address) {
			nodes = append(nodes, address)
		}
	}
	if len(nodes) > 1 {
		return "", cli.Fail(cli.ExitUsage, fmt.Sprintf("Nothing was changed. Run `shardctl init %s`, or `shardctl init %s` if the others "+
			"join that node with --join.", strings.Join(nodes, " "), founder), "there are %d endpoints, so init needs the addresses of the "+
			"cluster's first nodes", len(o.Endpoints))
	}
	return founder, nil
}

// awaitListening waits while a node refuses connections, for at most half of the time that ctx leaves. Without it
// `shardd start & shardctl init` fails, since the node does not listen yet. It returns no error: the call that follows
// has a better one.
func awaitListening(ctx context.Context, addrs []string, dial func(ctx context.Context, addr string) error) {
	if end, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)/2)
		defer cancel()
	}
	for _, addr := range addrs {
		for errors.Is(dial(ctx, addr), syscall.ECONNREFUSED) {
			if !ctxutil.Sleep(ctx, 50*time.Millisecond) {
				return
			}
		}
	}
}

// growText says how a cluster of one node becomes one that outlives the loss of a node.
const growText = `Every shard has its only replica on this node. To survive the loss of a node, join two more nodes.
The cluster then adds replicas automatically:
  shardd start --data-dir DIR --listen ADDR --join %s
  shardctl balance status
`

// addresses returns the nodes that args name, or else the first endpoint. An argument may be a list with commas, as --endpoints is.
func addresses(args, endpoints []string) ([]string, error) {
	if len(args) == 0 {
		return endpoints[:1], nil
	}
	nodes := base.Addresses(strings.Split(strings.Join(args, ","), ","))
	for _, n := range nodes {
		if !strings.Contains(n, ":") {
			return nil, cli.Usagef("address %q is not host:port (such as %s)", n, env.DefaultEndpoint)
		}
	}
	return nodes, nil
}

func (f *initFlags) keys(in io.Reader, warnings io.Writer) ([][]byte, error) {
	if f.shards != 0 {
		return evenSplits(f.shards)
	}
	var keys [][]byte
	for _, s := range f.splits {
		k, err := input.ReadKey(s, f.hex)
		if err != nil {
			return nil, cli.Usagef("split key: %w", err)
		}
		keys = append(keys, k)
	}
	if f.file == "" {
		return keys, nil
	}
	more, err := input.KeyFile{Flag: "splits-file", Name: f.file, Hex: f.hex, Column: "1", Warnings: warnings}.Read(in)
	return append(keys, more...), err
}

// evenSplits returns the n-1 keys that divide the two-byte prefixes into n equal parts.
func evenSplits(n int) ([][]byte, error) {
	if n < 1 || n > 1<<16 {
		return nil, cli.Usagef("--shards %d: want 1 to 65536", n)
	}
	keys := make([][]byte, 0, n-1)
	for i := 1; i < n; i++ {
		keys = append(keys, binary.BigEndian.AppendUint16(nil, uint16(i*(1<<16)/n)))
	}
	return keys, nil
}
