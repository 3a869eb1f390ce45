package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/keyfile"
)

func newNodesEncryption(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "encryption",
		Short: "List the bytes under each encryption key on every node, and the keys that may be destroyed",
		Long: `List the bytes under each key of store-key-file on every node. The key "none" stands for files in clear. Each node reads
the header of every file that can hold rows.

A key may be destroyed once every node has responded, and no node writes with it or may still need it. The command does
not know about copies of volumes, or about backups that use the same key.

Exit codes: 0 all nodes have converted their files, 4 a node is still converting or its key file has changed,
7 a node has not responded.`,
		Example: `  shardctl nodes encryption
  shardctl nodes encryption -o json`,
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			members, err := a.ListNodes(ctx)
			if err != nil {
				return err
			}
			members = slices.DeleteFunc(members, render.Removed)
			all := encryptionView{Nodes: make([]nodeEncryption, len(members))}
			var wg sync.WaitGroup
			for i, m := range members {
				wg.Go(func() { all.Nodes[i] = askEncryption(ctx, a, m.GetNodeId()) })
			}
			wg.Wait()
			if i := slices.IndexFunc(all.Nodes, func(n nodeEncryption) bool { return env.DeniedByRules(n.err) }); i >= 0 {
				return all.Nodes[i].err
			}
			all.Unused = unusedKeys(all.Nodes)
			return render.Print(c, o.JSON(), all, all.failure(), all.text())
		}),
	}
}

// encryptionView is the output of the command.
type encryptionView struct {
	Nodes  []nodeEncryption `json:"nodes"`
	Unused []string         `json:"unused_keys"` // may be destroyed
}

type nodeEncryption struct {
	Node           string   `json:"node"`
	CurrentKey     string   `json:"current_key,omitempty"`
	Keys           []keyUse `json:"keys"`
	Unconverted    uint64   `json:"unconverted_bytes"`
	Blocked        string   `json:"blocked,omitempty"`
	KeyFileProblem string   `json:"key_file_problem,omitempty"`
	OtherFiles     []string `json:"other_files,omitempty"`
	Error          string   `json:"error,omitempty"`

	err error
}

type keyUse struct {
	Key   string `json:"key"`
	State string `json:"state"` // current, converting or unused
	Files uint32 `json:"files"`
	Bytes uint64 `json:"bytes"`
}

func askEncryption(ctx context.Context, a *admin.Client, id uint64) nodeEncryption {
	r, err := admin.Read(ctx, a, "encryption", sharddv1.AdminServiceClient.Encryption, &sharddv1.EncryptionRequest{NodeId: id})
	n := nodeEncryption{
		Node: render.NodeName(id), CurrentKey: r.GetCurrentKey(), Keys: []keyUse{}, Unconverted: r.GetUnconvertedBytes(),
		Blocked: r.GetBlocked(), KeyFileProblem: r.GetKeyFileProblem(), OtherFiles: r.GetOtherFiles(), err: err,
	}
	if errors.Is(err, admin.ErrUnsupported) {
		n.Error = "this node or the endpoint runs an older release, which does not encrypt its store"
	} else if err != nil {
		n.Error = err.Error()
	}
	add := func(u keyUse) {
		if slices.ContainsFunc(n.Keys, func(have keyUse) bool { return have.Key == u.Key }) {
			return
		}
		// A file whose header is lost may be under any key, so none is unused before the conversion has ended.
		u.State = render.Either(u.Key == n.CurrentKey, "current", render.Either(n.Unconverted > 0, "converting", "unused"))
		n.Keys = append(n.Keys, u)
	}
	for _, u := range r.GetUses() {
		add(keyUse{Key: u.GetKey(), Files: u.GetFiles(), Bytes: u.GetBytes()})
	}
	for _, key := range r.GetKeys() {
		add(keyUse{Key: key})
	}
	return n
}

// unusedKeys returns the keys that are in some key file, and that no node needs. A node that has not responded may need any key.
func unusedKeys(nodes []nodeEncryption) []string {
	unused, needed := []string{}, []string{keyfile.None}
	for _, n := range nodes {
		if n.err != nil || n.KeyFileProblem != "" {
			return []string{}
		}
		for _, u := range n.Keys {
			if u.State == "unused" {
				unused = append(unused, u.Key)
			} else {
				needed = append(needed, u.Key)
			}
		}
	}
	slices.Sort(unused)
	return slices.DeleteFunc(slices.Compact(unused), func(key string) bool { return slices.Contains(needed, key) })
}

// keyRow is one key of one node. Its key is empty if the node has not responded.
type keyRow struct {
	node, key, state string
	files, bytes     uint64
}

func (r keyRow) isKnown() bool { return r.key != "" }

var keyColumns = render.Columns[keyRow]{
	{Header: "NODE", Value: func(r keyRow) string { return r.node }},
	{Header: "KEY", Value: func(r keyRow) string { return r.key }, OnlyIf: keyRow.isKnown},
	{Header: "STATE", Value: func(r keyRow) string { return r.state }},
	{Header: "FILES", Value: func(r keyRow) string { return strconv.FormatUint(r.files, 10) }, OnlyIf: keyRow.isKnown},
	{Header: "BYTES", Value: func(r keyRow) string { return cli.Bytes(r.bytes) }, OnlyIf: keyRow.isKnown},
}

func (v encryptionView) text() string {
	var rows []keyRow
	var notes strings.Builder
	for _, n := range v.Nodes {
		for _, u := range n.Keys {
			rows = append(rows, keyRow{n.Node, u.Key, u.State, uint64(u.Files), u.Bytes})
		}
		if n.err != nil {
			rows = append(rows, keyRow{node: n.Node, state: "unknown"})
		}
		if len(n.OtherFiles) > 0 && n.CurrentKey != keyfile.None {
			names := render.Printable(strings.Join(render.Abridge(n.OtherFiles, 5), ", "))
			fmt.Fprintf(&notes, "%s has other files in its data directory, which it does not encrypt: %s\n", n.Node, names)
		}
	}
	for _, key := range v.Unused {
		fmt.Fprintf(&notes, "No node needs the key %s. Remove it from the key files, and it may be destroyed.\n", key)
	}
	text := keyColumns.Text(rows)
	if notes.Len() > 0 {
		text += "\n" + notes.String()
	}
	return text
}

// failure names the nodes that are not finished, or returns nil.
func (v encryptionView) failure() error {
	var says []string
	code := cli.ExitUnhealthy
	for _, n := range v.Nodes {
		switch {
		case n.err != nil:
			says, code = append(says, n.Node+": "+n.Error), cli.ExitUnreachable
		case n.KeyFileProblem != "":
			says = append(says, n.Node+": "+n.KeyFileProblem)
		case n.Blocked != "":
			says = append(says, n.Node+" cannot go on: "+n.Blocked)
		case n.Unconverted > 0:
			says = append(says, fmt.Sprintf("%s has %s left to convert", n.Node, cli.Bytes(n.Unconverted)))
		}
	}
	if says == nil {
		return nil
	}
	return cli.Fail(code, "Keep the keys of these nodes, and repeat the command later.", "%s", strings.Join(says, "; "))
}
