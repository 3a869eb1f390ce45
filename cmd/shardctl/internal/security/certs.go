package security

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/userfile"
)

// folder is where certificates and keys are.
type folder struct{ dir string }

func (d *folder) file(name string) string { return filepath.Join(d.dir, name) }

func newCerts(o *env.Conn) *cobra.Command {
	d := new(folder)
	c := &cobra.Command{
		Use:   "certs",
		Short: "Create, renew and inspect certificates and tokens",
		Long: `Create, renew and inspect the certificates and tokens of a cluster. These commands work on local files, and need no
running cluster.

A certificate identifies a node or a principal, which is a user or a program. The cluster's certificate authority (CA)
signs all certificates. These commands create the files for three nodes and one program:

  shardctl certs ca
  shardctl certs node 1
  shardctl certs node 2
  shardctl certs node 3
  shardctl certs client shop

Each command prints the next step. docs/howto/secure.md describes the whole procedure, and the requirements for
certificates from your own PKI.`,
	}
	d.dir = "certs"
	c.PersistentFlags().Var(userfile.PathFlag{To: &d.dir}, "dir", "directory of the certificates and keys")
	c.AddCommand(newCertsCA(o, d), newCertsNode(o, d), newCertsClient(o, d), newCertsShow(o, d), newCertsTokenKey(o, d),
		newCertsToken(o, d))
	return c
}

// fileError turns what is wrong with a file into an error with advice.
func fileError(err error) error {
	if e, ok := errors.AsType[*pki.FileError](err); ok {
		return cli.Fail(cli.ExitFailed, render.Sentence(e.Remedy), "%s: %s", e.File, e.Cause)
	}
	return err
}

// certJSON is a certificate or a private key.
type certJSON struct {
	File      string          `json:"file"`
	Kind      string          `json:"kind"` // ca, node, principal, key or unknown
	Cluster   string          `json:"cluster,omitempty"`
	Node      string          `json:"node,omitempty"`
	Principal string          `json:"principal,omitempty"`
	From      string          `json:"from,omitempty"`
	Until     string          `json:"until,omitempty"`
	Serial    string          `json:"serial,omitempty"`
	Fields    []certFieldJSON `json:"fields"`
	Problems  []string        `json:"problems"`
	Notes     []string        `json:"notes"`
}

type certFieldJSON struct {
	Name   string `json:"name"`
	Value  string `json:"value"`
	Counts bool   `json:"counts"`
	Why    string `json:"why"`
}

func toCertJSON(d pki.Description) certJSON {
	j := certJSON{File: d.File, Kind: kindOf(d), Serial: d.Serial, Principal: d.Identity.Principal,
		Problems: append([]string{}, d.Problems...), Notes: append([]string{}, d.Notes...),
		Fields: render.ListOf(d.Fields, func(f pki.Field) certFieldJSON { return certFieldJSON(f) })}
	if !d.Identity.Cluster.IsZero() {
		j.Cluster = d.Identity.Cluster.String()
	}
	if d.Identity.Node != 0 {
		j.Node = d.Identity.Node.String()
	}
	if !d.Key {
		j.From, j.Until = d.From.UTC().Format(time.RFC3339), d.Until.UTC().Format(time.RFC3339)
	}
	return j
}

func kindOf(d pki.Description) string {
	switch {
	case d.Key:
		return "key"
	case d.CA:
		return "ca"
	case d.Identity.Node != 0:
		return "node"
	case d.Identity.Principal != "":
		return "principal"
	}
	return "unknown"
}

func newCertsShow(o *env.Conn, d *folder) *cobra.Command {
	var ca string
	c := &cobra.Command{
		Use:   "show FILE ...",
		Short: "Show a certificate's identity, expiry date and problems",
		Long: `Show a certificate's identity, its expiry date, the fields that Shardd uses, and any problems. The command accepts PEM
or DER certificates from any PKI. For a private key, it prints only the key's type. It checks the certificate's
signature against ca.crt in the same directory, or against --ca. If there is a private key with the same name and the
extension .key, it must match the certificate.

The exit code is 4 if there is a problem.`,
		Example: `  shardctl certs show certs/*.crt
  shardctl certs show /etc/pki/node1.pem --ca /etc/pki/root.pem -o json`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(c *cobra.Command, args []string) (err error) {
			var all []pki.Description
			for _, f := range args {
				more, err := pki.Describe(f, cmp.Or(ca, caBeside(f)), time.Now())
				if err != nil {
					return fileError(err)
				}
				all = append(all, more...)
			}
			if i := slices.IndexFunc(all, func(d pki.Description) bool { return len(d.Problems) > 0 }); i >= 0 {
				err = cli.Fail(cli.ExitUnhealthy, "", "%s: %s", all[i].File, all[i].Problems[0])
			}
			return render.Print(c, o.JSON(), render.ListOf(all, toCertJSON), err, strings.Join(render.ListOf(all, certText), "\n"))
		},
	}
	c.Flags().StringVar(&ca, "ca", "", "CA certificate that must have signed the certificates (default: ca.crt in the same directory)")
	return c
}

// certText explains a certificate or a key.
func certText(d pki.Description) string {
	who := d.Identity.String()
	switch {
	case d.Key:
		who = "private key"
	case d.CA && d.Identity.Cluster.IsZero():
		who = "CA for any cluster"
	}
	until := ""
	if !d.Key {
		until = ", until " + d.Until.UTC().Format(time.DateOnly)
	}
	return fmt.Sprintf("%s: %s%s\n", d.File, render.Printable(who), until) + fieldColumns.Text(d.Fields) +
		render.Section("problems", d.Problems) + render.Section("notes", d.Notes)
}

// principalFile is the name, without its end, of a principal's files. A name may hold what a file's may not.
func principalFile(name string) string { return "client-" + url.PathEscape(name) }

// caBeside returns the CA's certificate in the folder of a file, "" if there is none.
func caBeside(file string) string {
	ca := filepath.Join(filepath.Dir(file), "ca.crt")
	if _, err := os.Stat(ca); err != nil {
		return ""
	}
	return ca
}

var fieldColumns = render.Columns[pki.Field]{
	{Header: "FIELD", Value: func(f pki.Field) string { return f.Name }},
	{Header: "COUNTS", Value: func(f pki.Field) string { return render.Either(f.Counts, "yes", "no") }},
	{Header: "VALUE", Value: func(f pki.Field) string { return render.Printable(f.Value) }},
	{Header: "WHY", Value: func(f pki.Field) string { return f.Why }},
}
