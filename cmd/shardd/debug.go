package main

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/keyfile"
)

func newDebug() *cobra.Command {
	c := &cobra.Command{
		Use:   "debug",
		Short: "Inspect the data directory of a stopped node",
	}
	c.AddCommand(newDebugStore(), newDebugSalvage())
	return c
}

// keyFileFlag adds --store-key-file to a command. The result returns its value, or else that of the node's environment variable.
func keyFileFlag(c *cobra.Command) func() string {
	file := c.Flags().String("store-key-file", "", "file with the keys of an encrypted directory (default $SHARDD_STORE_KEY_FILE)")
	return func() string { return cmp.Or(*file, os.Getenv("SHARDD_STORE_KEY_FILE")) }
}

func newDebugStore() *cobra.Command {
	var output string
	var keyFile func() string
	c := &cobra.Command{
		Use:   "store DIR",
		Short: "List the contents of a stopped node's data directory, and report problems",
		Long: `List the contents of a stopped node's data directory. The output shows the node's identity and, for each shard, the
replica id or tombstone, the descriptor, the applied state, the Raft hard state and the bounds of the Raft log. Removed
replicas are included.

The command reads and cross-checks every record. It reports incomplete replica state, gaps in Raft logs, overlapping
ranges, and data that no replica owns. It changes nothing, and rejects a directory that another process has open.

PARTS counts the records of unfinished cross-shard batches. The cluster finishes those batches automatically.

Exit codes: 0 no problems, 13 problems found or the directory is not a readable store, 10 the directory is in use,
15 the data was written by a newer version, 16 a key is missing.`,
		Example: `  shardd debug store /var/lib/shardd`,
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if output != "text" && output != "json" {
				return cli.Usagef("-o %s: want text or json", output)
			}
			in, err := engine.Inspect(engine.Options{Dir: args[0], KeyFile: keyFile()})
			if err != nil {
				return startError(err)
			}
			if output == "json" {
				err = cli.JSON(c.OutOrStdout(), storeJSON(in))
			} else {
				_, err = io.WriteString(c.OutOrStdout(), storeText(in))
			}
			if err != nil {
				return err
			}
			if n := len(in.Problems); n > 0 {
				return cli.Fail(engine.ExitCorrupt, "Keep the directory for inspection, and start the node on an empty "+
					"directory with --join; it gets its data from the other replicas. If there are no other replicas, `shardd debug salvage` "+
					"exports the readable rows.", "%s has %s", in.Dir, base.Count(n, "problem"))
			}
			return nil
		},
	}
	keyFile = keyFileFlag(c)
	c.Flags().StringVarP(&output, "output", "o", "text", "output format: text or json")
	return c
}

func storeText(in *engine.Inspection) string {
	pairs := []string{"directory", in.Dir}
	if id := in.Ident; id != nil {
		pairs = append(pairs, "cluster", id.Cluster.String(), "store", id.Store.String(),
			"incarnation", strconv.FormatUint(id.Incarnation, 10),
			"format", fmt.Sprintf("%d, pebble %d", id.Format, id.FormatMajor),
			"longest lease support", id.LongestPromise.String(), "tally", number(id.TallyOf(id.Store).Count))
		for _, p := range id.Peers {
			pairs = append(pairs, "peer "+p.Store.String(), fmt.Sprintf("%s, incarnation %d, write counter %d", p.Addr, p.Incarnation,
				id.TallyOf(p.Store).Count))
		}
		if id.Meta != nil {
			pairs = append(pairs, "meta shard", id.Meta.String())
		}
	} else {
		pairs = append(pairs, "store", "no identity: the node has never joined a cluster, or its identity record is unreadable")
	}
	pairs = append(pairs, "used", cli.Bytes(in.UsedBytes))
	if in.ReserveBytes > 0 {
		pairs = append(pairs, "reserve", cli.Bytes(in.ReserveBytes))
	}
	if in.FreeBytes > 0 {
		pairs = append(pairs, "free on disk", cli.Bytes(in.FreeBytes))
	}
	for _, k := range keyViews(in) {
		pairs = append(pairs, "key "+k.Key, cli.Bytes(k.Bytes)+" in "+base.Count(k.Files, "file"))
	}
	if len(in.Damaged) > 0 {
		pairs = append(pairs, "damaged files", strings.Join(in.Damaged, " "))
	}
	text := cli.Fields(pairs...)
	if len(in.Replicas) > 0 {
		text += "\n" + cli.Table(storeHeader(), storeRows(in))
	}
	if len(in.Problems) > 0 {
		var rows [][]string
		for _, p := range in.Problems {
			rows = append(rows, []string{ofShard(p.Shard), p.Text})
		}
		text += "\n" + cli.Table([]string{"SHARD", "PROBLEM"}, rows)
	}
	return text
}

// keyViews returns the files by key, or nothing if all are in clear.
func keyViews(in *engine.Inspection) (views []keyView) {
	if !slices.ContainsFunc(in.Keys, func(u engine.KeyUse) bool { return u.Key != keyfile.None }) {
		return nil
	}
	for _, u := range in.Keys {
		views = append(views, keyView(u))
	}
	return views
}

func storeHeader() []string {
	return []string{"SHARD", "REPLICA", "NEXT", "LIFE", "START", "END", "EPOCH", "MEMBERS", "TERM", "VOTE", "COMMIT",
		"APPLIED", "TRUNCATED", "LOG", "LOG BYTES", "DATA BYTES", "PARTS"}
}

func storeRows(in *engine.Inspection) [][]string {
	var rows [][]string
	for i := range in.Replicas {
		r := &in.Replicas[i]
		next := r.IDs.NextReplicaID.String()
		if r.IDs.NextReplicaID == base.ReplicaID(^uint64(0)) {
			next = "merged"
		}
		row := []string{r.Shard.String(), r.IDs.ReplicaID.String(), next, r.Phase.String()}
		if d := r.Desc; d != nil {
			row = append(row, cli.Quote(d.Start), cli.Quote(d.End), d.Epoch.String(), members(d))
		} else {
			row = append(row, "-", "-", "-", "-")
		}
		if h := r.Hard; h != nil {
			row = append(row, number(h.Term), number(h.Vote), number(h.Commit))
		} else {
			row = append(row, "-", "-", "-")
		}
		applied, truncated, log := "-", "-", "-"
		if a := r.Applied; a != nil {
			applied = fmt.Sprintf("%d@%d", a.Index, a.Term)
		}
		if t := r.Truncated; t != nil {
			truncated = fmt.Sprintf("%d@%d", t.Index, t.Term)
		}
		if r.Entries > 0 {
			log = fmt.Sprintf("%d-%d", r.LogFirst, r.LogLast)
		}
		rows = append(rows, append(row, applied, truncated, log, cli.Bytes(r.LogBytes), cli.Bytes(r.DataBytes), number(r.Participants)))
	}
	return rows
}

func number(n uint64) string { return strconv.FormatUint(n, 10) }

func ofShard(s base.ShardID) string {
	if s == 0 {
		return "-"
	}
	return s.String()
}

// members shows who is in a shard: n1/2, and the role of those that are not voters.
func members(d *base.Descriptor) string {
	names := make([]string, len(d.Replicas))
	for i, r := range d.Replicas {
		names[i] = r.Store.String() + "/" + r.Replica.String()
		if r.Role != base.RoleVoter {
			names[i] += ":" + r.Role.String()
		}
	}
	return strings.Join(names, " ")
}

// The JSON of `debug store`: ids are numbers, keys are quoted as in the table, absent records are absent.
type (
	storeView struct {
		Dir          string        `json:"dir"`
		Ident        *identView    `json:"ident,omitempty"`
		UsedBytes    uint64        `json:"used_bytes"`
		ReserveBytes uint64        `json:"reserve_bytes"`
		FreeBytes    uint64        `json:"free_bytes"`
		Damaged      []string      `json:"damaged_files,omitempty"`
		Keys         []keyView     `json:"encryption_keys,omitempty"`
		Replicas     []replicaView `json:"replicas"`
		Problems     []problemView `json:"problems"`
	}
	keyView struct {
		Key   string `json:"key"`
		Files int    `json:"files"`
		Bytes uint64 `json:"bytes"`
	}
	identView struct {
		Cluster        string     `json:"cluster"`
		Store          uint64     `json:"store"`
		Incarnation    uint64     `json:"incarnation"`
		Tally          uint64     `json:"tally"`
		Format         uint32     `json:"format"`
		PebbleFormat   uint32     `json:"pebble_format"`
		LongestPromise string     `json:"longest_promise"`
		Peers          []peerView `json:"peers"`
		Meta           *descView  `json:"meta,omitempty"`
	}
	peerView struct {
		Store       uint64 `json:"store"`
		Address     string `json:"address"`
		Incarnation uint64 `json:"incarnation"`
		Tally       uint64 `json:"tally"`
	}
	replicaView struct {
		Shard     uint64         `json:"shard"`
		Replica   uint64         `json:"replica"`
		Next      uint64         `json:"next_replica"`
		Life      string         `json:"life"`
		Desc      *descView      `json:"descriptor,omitempty"`
		Hard      *hardView      `json:"hard_state,omitempty"`
		Applied   *positionView  `json:"applied,omitempty"`
		Truncated *positionView  `json:"truncated,omitempty"`
		Log       *logBoundsView `json:"log,omitempty"`
		Sessions  uint64         `json:"sessions"`
		Parts     uint64         `json:"parts"`
		DataBytes uint64         `json:"data_bytes"`
	}
	descView struct {
		Start    string       `json:"start"`
		End      string       `json:"end"`
		ConfVer  uint64       `json:"conf_ver"`
		Version  uint64       `json:"version"`
		Next     uint64       `json:"next_replica"`
		Replicas []memberView `json:"replicas"`
	}
	memberView struct {
		Replica uint64 `json:"replica"`
		Store   uint64 `json:"store"`
		Role    string `json:"role"`
	}
	hardView struct {
		Term   uint64 `json:"term"`
		Vote   uint64 `json:"vote"`
		Commit uint64 `json:"commit"`
	}
	positionView struct {
		Index uint64    `json:"index"`
		Term  uint64    `json:"term"`
		Conf  *confView `json:"conf,omitempty"`
	}
	confView struct {
		Voters         []uint64 `json:"voters"`
		Learners       []uint64 `json:"learners,omitempty"`
		VotersOutgoing []uint64 `json:"voters_outgoing,omitempty"`
		LearnersNext   []uint64 `json:"learners_next,omitempty"`
	}
	logBoundsView struct {
		First   uint64 `json:"first"`
		Last    uint64 `json:"last"`
		Entries uint64 `json:"entries"`
		Bytes   uint64 `json:"bytes"`
	}
	problemView struct {
		Shard uint64 `json:"shard,omitempty"`
		Text  string `json:"text"`
	}
)

func storeJSON(in *engine.Inspection) storeView {
	v := storeView{
		Dir: in.Dir, UsedBytes: in.UsedBytes, ReserveBytes: in.ReserveBytes, FreeBytes: in.FreeBytes, Damaged: in.Damaged,
		Keys: keyViews(in), Replicas: []replicaView{}, Problems: []problemView{},
	}
	if id := in.Ident; id != nil {
		v.Ident = &identView{
			Cluster: id.Cluster.String(), Store: uint64(id.Store), Incarnation: id.Incarnation,
			Tally: id.TallyOf(id.Store).Count, Format: id.Format,
			PebbleFormat: id.FormatMajor, LongestPromise: id.LongestPromise.String(), Peers: []peerView{},
			Meta: descJSON(id.Meta),
		}
		for _, p := range id.Peers {
			v.Ident.Peers = append(v.Ident.Peers, peerView{uint64(p.Store), p.Addr, p.Incarnation, id.TallyOf(p.Store).Count})
		}
	}
	for i := range in.Replicas {
		r := &in.Replicas[i]
		row := replicaView{
			Shard: uint64(r.Shard), Replica: uint64(r.IDs.ReplicaID), Next: uint64(r.IDs.NextReplicaID),
			Life: r.Phase.String(), Desc: descJSON(r.Desc), Sessions: r.Sessions, Parts: r.Participants, DataBytes: r.DataBytes,
		}
		if h := r.Hard; h != nil {
			row.Hard = &hardView{h.Term, h.Vote, h.Commit}
		}
		if a := r.Applied; a != nil {
			row.Applied = &positionView{a.Index, a.Term, confJSON(engine.TruncatedState{Conf: a.Conf})}
		}
		if t := r.Truncated; t != nil {
			row.Truncated = &positionView{t.Index, t.Term, confJSON(*t)}
		}
		if r.Entries > 0 {
			row.Log = &logBoundsView{r.LogFirst, r.LogLast, r.Entries, r.LogBytes}
		}
		v.Replicas = append(v.Replicas, row)
	}
	for _, p := range in.Problems {
		v.Problems = append(v.Problems, problemView{uint64(p.Shard), p.Text})
	}
	return v
}

func descJSON(d *base.Descriptor) *descView {
	if d == nil {
		return nil
	}
	v := &descView{
		Start: cli.Quote(d.Start), End: cli.Quote(d.End), ConfVer: d.Epoch.ConfVer, Version: d.Epoch.Version,
		Next: uint64(d.NextReplicaID), Replicas: []memberView{},
	}
	for _, r := range d.Replicas {
		v.Replicas = append(v.Replicas, memberView{uint64(r.Replica), uint64(r.Store), r.Role.String()})
	}
	return v
}

// confJSON takes a position for the configuration at it.
func confJSON(at engine.TruncatedState) *confView {
	c := &at.Conf
	if len(c.Voters) == 0 {
		return nil
	}
	return &confView{c.Voters, c.Learners, c.VotersOutgoing, c.LearnersNext}
}
