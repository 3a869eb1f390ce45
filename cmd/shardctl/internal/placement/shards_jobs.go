package placement

import (
	"bytes"
	"io"
	"slices"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/jobs"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

func newShardsMove(o *env.Conn) *cobra.Command {
	var f jobs.Flags
	var from, to string
	c := &cobra.Command{
		Use:   "move SHARD --from NODE --to NODE",
		Short: "Move a replica of a shard from one node to another",
		Long: `Move a replica of a shard from one node to another: add a learner, send it a snapshot, let it catch up,
exchange the two in one joint step, remove the old one. The shard serves all the while and never has fewer voters than
before; a leader hands over first. If the new place is worse by the placement rules, or unsettles the balance, the
placement driver moves it again, unless that part of it is paused ("shardctl balance pause replicas repair").` + jobs.Help,
		Example: `  shardctl shards move s12 --from n1 --to n4 --wait
  shardctl shards move s12 --from n1 --to n4 --dry-run`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			spec, err := replicaSpec(c, o, admin.KindMove, args[0], place{"from", from}, place{"to", to})
			if err != nil {
				return err
			}
			if spec.GetFromNode() == spec.GetToNode() {
				return cli.Usagef("--from and --to are both %s: name two nodes", render.NodeName(spec.GetToNode()))
			}
			return jobs.Start(o, c, spec, &f)
		},
	}
	c.Flags().StringVar(&from, "from", "", "node that gives its replica up, such as n1")
	c.Flags().StringVar(&to, "to", "", "node that gets one, such as n4")
	f.Add(c)
	return c
}

// place is a flag that names a node.
type place struct{ flag, arg string }

// replicaSpec reads the shard and the nodes of a job about one replica. The flags from and to, or on, give the nodes.
func replicaSpec(c *cobra.Command, o *env.Conn, kind, shard string, places ...place) (*sharddv1.JobSpec, error) {
	id, err := input.ID("shard", "s", shard)
	if err != nil {
		return nil, err
	}
	spec := &sharddv1.JobSpec{Kind: kind, ShardId: id}
	for _, p := range places {
		if p.arg == "" {
			return nil, cli.Usagef("--%s is not set: name a node (`shardctl nodes list` shows them, `shardctl shards show "+
				"%s` where the shard is)", p.flag, render.ShardName(id))
		}
		node, err := env.NodeID(c, o, p.arg)
		if err != nil {
			return nil, err
		}
		if p.flag == "from" {
			spec.FromNode = node
		} else {
			spec.ToNode = node
		}
	}
	return spec, nil
}

func newShardsAddReplica(o *env.Conn) *cobra.Command {
	var f jobs.Flags
	var to string
	var learner bool
	c := &cobra.Command{
		Use:   "add-replica SHARD --to NODE",
		Short: "Give a shard one more replica",
		Long: `Give a shard one more replica: add a learner, send it a snapshot, let it catch up, make it a voter. An odd
number of voters is worth having: two hold no longer than one, three outlive the loss of any one.` + jobs.Help,
		Example: `  shardctl shards add-replica s2 --to n2 --wait
  shardctl shards add-replica s2 --to n3 --learner`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			spec, err := replicaSpec(c, o, admin.KindAddReplica, args[0], place{"to", to})
			if err != nil {
				return err
			}
			spec.Learner = learner
			return jobs.Start(o, c, spec, &f)
		},
	}
	c.Flags().StringVar(&to, "to", "", "node that gets the replica, such as n2")
	c.Flags().BoolVar(&learner, "learner", false, "leave it a learner, which holds the data and does not vote; "+
		"`shardctl shards promote` makes it a voter")
	f.Add(c)
	return c
}

func newShardsRemoveReplica(o *env.Conn) *cobra.Command {
	var f jobs.Flags
	var from string
	c := &cobra.Command{
		Use:   "remove-replica SHARD --from NODE",
		Short: "Take a replica of a shard away from a node",
		Long: `Take a replica of a shard away from a node: a leader hands over first, a voter becomes a learner, the learner
goes and its data is deleted. The node may be down; its replica goes when it comes back. Refused if the voters that
are left could not serve.` + jobs.Help,
		Example: "  shardctl shards remove-replica s2 --from n3 --wait",
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			spec, err := replicaSpec(c, o, admin.KindRemoveReplica, args[0], place{"from", from})
			if err != nil {
				return err
			}
			return jobs.Start(o, c, spec, &f)
		},
	}
	c.Flags().StringVar(&from, "from", "", "node that gives its replica up, such as n3")
	f.Add(c)
	return c
}

func newShardsPromote(o *env.Conn) *cobra.Command {
	var f jobs.Flags
	var on string
	c := &cobra.Command{
		Use:     "promote SHARD --on NODE",
		Short:   "Make a learner a voter",
		Long:    `Make a learner, as add-replica --learner makes them, a voter once it has caught up.` + jobs.Help,
		Example: "  shardctl shards promote s2 --on n3 --wait",
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			spec, err := replicaSpec(c, o, admin.KindPromote, args[0], place{"on", on})
			if err != nil {
				return err
			}
			return jobs.Start(o, c, spec, &f)
		},
	}
	c.Flags().StringVar(&on, "on", "", "node that holds the learner, such as n3")
	f.Add(c)
	return c
}

// splitFlags say where shards are split: at keys that are named or read, or into parts that the cluster measures.
type splitFlags struct {
	at     []string
	hex    bool
	file   string
	sample string
	column string
	parts  uint32
	by     string
}

func newShardsSplit(o *env.Conn) *cobra.Command {
	var f jobs.Flags
	var s splitFlags
	c := &cobra.Command{
		Use:   "split [SHARD] [--at KEY ... | --parts N [--by size|load] | --keys-file FILE | --sample FILE --parts N]",
		Short: "Split a shard in two or more, or many shards at the keys of a file",
		Long: `Split shards. No data moves: the new shards have their replicas on the same nodes, and writes stand still for
milliseconds. The placement driver splits by itself too; this is for a load that is known to come.

  SHARD --at KEY             at a key, which becomes the first of the new shard; several at once with --at again
  SHARD [--parts N]          into parts of about equal size (2 by default), or with --by load of about equal load
  --keys-file FILE           at each key of the file, whichever shards hold them
  --sample FILE --parts N    at the keys that divide a sample of the data to come into N parts of equal number

In a file there is one key a line, as shardctl prints keys: as it is, or quoted if it holds blanks or bytes that do not
print; with --hex hex digits. Of a table whose name ends in .csv the first column is taken, or --column; if that is a
heading, the keys begin below it. A name of - reads standard input. With SHARD the keys of a file must lie in that shard; keys where a shard begins already are left
out by the cluster. Keys inside a group that a rule keeps together are moved to the group's start.` + jobs.Help,
		Example: `  shardctl shards split s12 --at user5000 --wait
  shardctl shards split s12 --parts 4 --by load --wait
  shardctl shards split --keys-file keys.txt --dry-run
  shardctl shards split --sample users.csv --column 2 --parts 64 --wait`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			spec, err := s.spec(args, c.InOrStdin())
			if err != nil {
				return err
			}
			return jobs.Start(o, c, spec, &f)
		},
	}
	fl := c.Flags()
	fl.StringArrayVar(&s.at, "at", nil, "a key at which to split, quoted as shardctl prints keys; may be repeated")
	fl.BoolVar(&s.hex, "hex", false, "keys are hex digits")
	fl.StringVar(&s.file, "keys-file", "", "file of keys at which to split, one a line; - is standard input")
	fl.StringVar(&s.sample, "sample", "", "file of keys like those to come, one a line or CSV; - is standard input")
	fl.StringVar(&s.column, "column", "1", "column of the keys in a file that is CSV: its number, or its heading")
	fl.Uint32Var(&s.parts, "parts", 0, "how many parts; 0 is 2")
	fl.StringVar(&s.by, "by", "", "size or load: by what the parts are to be equal (default: size)")
	c.MarkFlagsMutuallyExclusive("at", "keys-file", "sample")
	c.MarkFlagsMutuallyExclusive("parts", "at")
	c.MarkFlagsMutuallyExclusive("parts", "keys-file")
	for _, keys := range []string{"at", "keys-file", "sample"} {
		c.MarkFlagsMutuallyExclusive("by", keys)
	}
	f.Add(c)
	return c
}

// spec is the job that the flags ask for. in is standard input.
func (s *splitFlags) spec(args []string, in io.Reader) (*sharddv1.JobSpec, error) {
	spec := &sharddv1.JobSpec{Kind: admin.KindSplit}
	var err error
	if len(args) > 0 {
		if spec.ShardId, err = input.ID("shard", "s", args[0]); err != nil {
			return nil, err
		}
	}
	var keys [][]byte
	switch {
	case len(s.at) > 0:
		for _, text := range s.at {
			k, err := input.ReadKey(text, s.hex)
			if err != nil {
				return nil, cli.Usagef("--at: %w", err)
			}
			keys = append(keys, k)
		}
	case s.file != "":
		if keys, err = (input.KeyFile{Flag: "keys-file", Name: s.file, Hex: s.hex, Column: s.column}).Read(in); err != nil {
			return nil, err
		}
	case s.sample != "":
		if s.parts < 2 {
			return nil, cli.Usagef("--sample needs --parts 2 or more")
		}
		if keys, err = (input.KeyFile{Flag: "sample", Name: s.sample, Hex: s.hex, Column: s.column}).Read(in); err != nil {
			return nil, err
		}
		if keys, err = quantiles(keys, int(s.parts)); err != nil {
			return nil, err
		}
	default:
		return spec, s.intoParts(spec)
	}
	if len(keys) == 0 {
		return nil, cli.Usagef("there is no key to split at")
	}
	slices.SortFunc(keys, bytes.Compare)
	for _, k := range slices.CompactFunc(keys, bytes.Equal) {
		if len(k) == 0 {
			return nil, cli.Usagef("the empty key is where the first shard begins: no split there")
		}
		spec.Keys = append(spec.Keys, base.UserKey(k))
	}
	return spec, nil
}

// intoParts completes the job of a split whose keys the cluster chooses.
func (s *splitFlags) intoParts(spec *sharddv1.JobSpec) error {
	if spec.GetShardId() == 0 {
		return cli.Usagef("name a shard, or keys by --at, --keys-file or --sample (`shardctl shards list` shows the shards)")
	}
	if s.by != "" && s.by != admin.BySize && s.by != admin.ByLoad {
		return cli.Usagef("--by %q: want size or load", s.by)
	}
	if s.parts == 1 {
		return cli.Usagef("--parts 1 splits nothing: want 2 or more")
	}
	spec.Parts, spec.SplitBy = s.parts, s.by
	return nil
}

func newShardsMerge(o *env.Conn) *cobra.Command {
	var f jobs.Flags
	var right string
	c := &cobra.Command{
		Use:   "merge SHARD",
		Short: "Have a shard take in its right neighbour",
		Long: `Have a shard take in its right neighbour, the one whose keys begin where its own end. Replicas are first brought
onto the same nodes, which may move data; then the neighbour stands still for a moment, and its keys are the shard's.
SHARD keeps its id, that of the neighbour is never used again. With --right the merge is refused if that shard is not
the neighbour.

The placement driver splits what is too large or too busy again: it takes a merge of such shards back.` + jobs.Help,
		Example: `  shardctl shards merge s12 --dry-run
  shardctl shards merge s12 --right s13 --wait`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			spec := &sharddv1.JobSpec{Kind: admin.KindMerge}
			var err error
			if spec.ShardId, err = input.ID("shard", "s", args[0]); err != nil {
				return err
			}
			if right != "" {
				if spec.RightShardId, err = input.ID("shard", "s", right); err != nil {
					return err
				}
			}
			return jobs.Start(o, c, spec, &f)
		},
	}
	c.Flags().StringVar(&right, "right", "", "the neighbour, such as s13 (default: whichever it is)")
	f.Add(c)
	return c
}

func newShardsScatter(o *env.Conn) *cobra.Command {
	var f jobs.Flags
	var start, end string
	var isHex bool
	c := &cobra.Command{
		Use:   "scatter [SHARD | --start KEY --end KEY]",
		Short: "Spread neighbouring shards and their leaders over the nodes",
		Long: `Spread the replicas and leaders of the shards of a range over the nodes that the placement rules allow, or those
of one shard; without either all shards. Shards that come start one by splitting begin on the same nodes: scattering
them spreads a load before it comes, where the driver would wait until it sees one.` + jobs.Help,
		Example: `  shardctl shards scatter --start user --end uses --wait
  shardctl shards scatter s12`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			spec, err := scatterSpec(args, start, end, isHex)
			if err != nil {
				return err
			}
			return jobs.Start(o, c, spec, &f)
		},
	}
	c.Flags().StringVar(&start, "start", "", "first key of the range, quoted as shardctl prints keys (default: the first)")
	c.Flags().StringVar(&end, "end", "", "key that the range ends before (default: after the last)")
	c.Flags().BoolVar(&isHex, "hex", false, "keys are hex digits")
	cli.RenamedFlag(c, "from", "start")
	cli.RenamedFlag(c, "to", "end")
	f.Add(c)
	return c
}

func scatterSpec(args []string, start, end string, isHex bool) (*sharddv1.JobSpec, error) {
	spec := &sharddv1.JobSpec{Kind: admin.KindScatter}
	var err error
	if len(args) > 0 {
		if start != "" || end != "" {
			return nil, cli.Usagef("give SHARD or --start and --end, not both")
		}
		spec.ShardId, err = input.ID("shard", "s", args[0])
		return spec, err
	}
	spec.Start, spec.End = base.UserStart(), base.UserEnd()
	if start != "" {
		k, err := input.ReadKey(start, isHex)
		if err != nil {
			return nil, cli.Usagef("--start: %w", err)
		}
		spec.Start = base.UserKey(k)
	}
	if end != "" {
		k, err := input.ReadKey(end, isHex)
		if err != nil {
			return nil, cli.Usagef("--end: %w", err)
		}
		spec.End = base.UserKey(k)
	}
	if bytes.Compare(spec.GetStart(), spec.GetEnd()) >= 0 {
		return nil, cli.Usagef("--start %s is not below --end %s", start, end)
	}
	return spec, nil
}

// quantiles returns the parts-1 keys that divide a sample into parts with equal numbers of keys. A key so frequent that two
// parts would start at it starts only one. A sample with too few different keys is an error.
func quantiles(sample [][]byte, parts int) ([][]byte, error) {
	slices.SortFunc(sample, bytes.Compare)
	different := slices.CompactFunc(slices.Clone(sample), bytes.Equal)
	if len(different) < parts {
		return nil, cli.Usagef("the sample has %d different keys, too few for %d parts", len(different), parts)
	}
	var keys [][]byte
	for i := 1; i < parts; i++ {
		k := sample[i*len(sample)/parts]
		if bytes.Equal(k, sample[0]) || len(keys) > 0 && bytes.Equal(k, keys[len(keys)-1]) {
			continue
		}
		keys = append(keys, k)
	}
	return keys, nil
}
