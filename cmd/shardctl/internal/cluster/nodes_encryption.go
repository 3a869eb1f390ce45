package cluster

import (
	"context"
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

A key may be destroyed once it has been replaced, every node has responded, no node needs it, and it is in no
backup-key-file. A key that is not the first of its file and that no node has used is never offered, because it may be
a new key on the wrong line. The command does not know about copies of volumes, or about removed and retired nodes.

Exit codes: 0 every node needs only the first key of its file, 4 a rotation has not begun or not ended on some node,
7 a node has not responded.`,
		Example: `  shardctl nodes encryption
  shardctl nodes encryption -o json`,
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			members, err := a.ListNodes(ctx)
			if err != nil {
				return err
			}
			members = slices.DeleteFunc(members, render.Removed)
			all := encryptionView{Nodes: make([]nodeEncryption, len(members)), Unused: []string{}}
			var wg sync.WaitGroup
			for i, m := range members {
				wg.Go(func() { all.Nodes[i] = askEncryption(ctx, a, m.GetNodeId()) })
			}
			wg.Wait()
			if i := slices.IndexFunc(all.Nodes, func(n nodeEncryption) bool { return env.DeniedByRules(n.err) }); i >= 0 {
				return all.Nodes[i].err
			}
			failure := all.failure()
			if failure == nil {
				all.Unused, all.ForBackups = all.replacedKeys()
			}
			return render.Print(c, o.JSON(), all, failure, all.text())
		}),
	}
}

// encryptionView is the output of the command.
type encryptionView struct {
	Nodes  []nodeEncryption `json:"nodes"`
	Unused []string         `json:"unused_keys"` // may be destroyed
	// ForBackups are the keys that no store needs, but that are in a backup-key-file.
	ForBackups []string `json:"backup_keys,omitempty"`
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

	spare, former, backup []string // as in EncryptionResponse
	err                   error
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
		Blocked: r.GetBlocked(), KeyFileProblem: r.GetKeyFileProblem(), OtherFiles: r.GetOtherFiles(),
		spare: r.GetSpareKeys(), former: r.GetFormerKeys(), backup: r.GetBackupKeys(), err: err,
	}
	if err != nil {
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
	for _, key := range slices.Concat(n.spare, r.GetKeys()) {
		add(keyUse{Key: key})
	}
	return n
}

// anyNode returns the first node that meets a condition.
func (v encryptionView) anyNode(meets func(nodeEncryption) bool) (name string, found bool) {
	if i := slices.IndexFunc(v.Nodes, meets); i >= 0 {
		return v.Nodes[i].Node, true
	}
	return "", false
}

// replacedKeys returns the former keys of all nodes that no node writes with, apart from those that backups may need. It is right only
// if the view has no failure.
func (v encryptionView) replacedKeys() (unused, forBackups []string) {
	var former []string
	for _, n := range v.Nodes {
		former = append(former, n.former...)
	}
	slices.Sort(former)
	unused = []string{}
	for _, key := range slices.Compact(former) {
		_, current := v.anyNode(func(n nodeEncryption) bool { return n.CurrentKey == key })
		_, backsUp := v.anyNode(func(n nodeEncryption) bool { return slices.Contains(n.backup, key) })
		switch {
		case current || key == keyfile.None:
		case backsUp:
			forBackups = append(forBackups, key)
		default:
			unused = append(unused, key)
		}
	}
	return unused, forBackups
}

// misplacedKey explains the first key behind the first line of a node's file that the cluster has not replaced, or returns "". Whoever
// has put it there may believe that the rotation is over, and destroy a key that is in use.
func (v encryptionView) misplacedKey(n nodeEncryption) string {
	for _, key := range n.spare {
		writer, current := v.anyNode(func(n nodeEncryption) bool { return n.CurrentKey == key })
		_, former := v.anyNode(func(n nodeEncryption) bool { return slices.Contains(n.former, key) })
		switch {
		case key == n.CurrentKey: // the file has it twice
		case slices.Contains(n.former, key) && current && key != keyfile.None:
			return fmt.Sprintf("%s has replaced the key %s, but %s still writes with it", n.Node, key, writer)
		case !slices.Contains(n.former, key) && (current || !former):
			return fmt.Sprintf("%s still writes with the key %s, and is not known to have used the key %s, which is not the first line of its "+
				"store-key-file (if that is the new key, make it the first line and restart the node; otherwise remove its line)",
				n.Node, n.CurrentKey, key)
		}
	}
	return ""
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
	for _, key := range v.ForBackups {
		fmt.Fprintf(&notes, "Remove the key %s from store-key-file, but keep it: it is also in backup-key-file.\n", key)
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
		switch misplaced := v.misplacedKey(n); {
		case n.err != nil:
			says, code = append(says, n.Node+": "+n.Error), cli.ExitUnreachable
		case n.KeyFileProblem != "":
			says = append(says, n.Node+": "+n.KeyFileProblem)
		case n.Blocked != "":
			says = append(says, n.Node+" cannot go on: "+n.Blocked)
		case n.Unconverted > 0:
			says = append(says, fmt.Sprintf("%s has %s left to convert", n.Node, cli.Bytes(n.Unconverted)))
		case misplaced != "":
			says = append(says, misplaced)
		}
	}
	if says == nil {
		return nil
	}
	return cli.Fail(code, "Keep all keys until this command exits with 0.", "%s", strings.Join(says, "; "))
}
