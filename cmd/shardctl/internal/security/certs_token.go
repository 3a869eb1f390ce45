package security

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
)

func newCertsTokenKey(o *env.Conn, d *folder) *cobra.Command {
	var key string
	var renew bool
	c := &cobra.Command{
		Use:   "token-key",
		Short: "Make the key that signs tokens, and print its public half",
		Long: `Make the key that signs tokens, and print its public half for the access document: a node takes a token once the
document has the key that has signed it. If the key is there already it is left alone, and its public half printed.

--renew makes a new one. Add it to the document beside the old one, and take the old one out when its tokens have ended;
taking it out at once ends them all.`,
		Example: `  shardctl certs token-key`,
		Args:    cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			key := cmp.Or(key, d.file("token.key"))
			s, err := pki.ReadSigner(key)
			existed := err == nil && !renew
			switch {
			case existed:
			case err != nil && !renew && !errors.Is(err, fs.ErrNotExist):
				return fileError(err)
			default:
				if s, err = newSigner(key, renew); err != nil {
					return err
				}
			}
			k := s.Key()
			if o.JSON() {
				return cli.JSON(c.OutOrStdout(), map[string]any{"file": key, "existed": existed, "name": k.ID(), "key": k.String()})
			}
			_, err = fmt.Fprintf(c.OutOrStdout(), `%s: private key that signs tokens

Whoever has it can be any principal: keep it off the nodes. Next, put its public half into the access document:
  tokenKeys:
    - {name: "%s", key: "%s"}
`, key, k.ID(), k)
			return err
		},
	}
	c.Flags().StringVar(&key, "key", "", "file of the key (default: token.key in the folder)")
	c.Flags().BoolVar(&renew, "renew", false, "make a new key in place of the one that is there")
	return c
}

func newSigner(file string, replace bool) (*pki.Signer, error) {
	s, err := pki.NewSigner()
	if err != nil {
		return nil, err
	}
	text, err := s.PEM()
	if err != nil {
		return nil, err
	}
	return s, pki.Save(file, text, true, replace)
}

func newCertsToken(o *env.Conn, d *folder) *cobra.Command {
	var key, out, cluster string
	var renew bool
	ttl := input.Lifetime(24 * time.Hour)
	c := &cobra.Command{
		Use:   "token NAME",
		Short: "Make a token, which stands for a person or a program without a certificate",
		Long: `Make a token, which stands for a person or a program (a principal) where a certificate is in the way. It is printed, or
written to a file that only you can read. Whoever has it is NAME until it ends, and nodes take it over TLS only, so hand
it on in a file or the environment, never in an argument: everybody on a machine can read those.

It is signed with the key that "shardctl certs token-key" makes, for the cluster of ca.crt in the folder or of --cluster.`,
		Example: `  shardctl certs token shop --out shop.token
  export SHARDCTL_TOKEN=$(shardctl certs token shop --ttl 1h)`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) (err error) {
			if err := pki.CheckPrincipal(args[0]); err != nil {
				return cli.Usagef("%w", err)
			}
			id := pki.Identity{Principal: args[0]}
			if id.Cluster, err = input.ClusterFlag(cluster); err != nil {
				return err
			}
			if id.Cluster.IsZero() {
				if id.Cluster, err = pki.ClusterOf(d.file("ca.crt")); err != nil {
					return cli.Fail(cli.ExitUsage, "--cluster gives its id; `shardctl status` prints it.", "for which cluster? %w", err)
				}
			}
			s, err := pki.ReadSigner(cmp.Or(key, d.file("token.key")))
			if errors.Is(err, fs.ErrNotExist) {
				return cli.Fail(cli.ExitNotFound, "`shardctl certs token-key` makes it.", "there is no key to sign tokens with: %w", err)
			} else if err != nil {
				return fileError(err)
			}
			now := time.Now()
			token, err := s.Token(id, now, time.Duration(ttl))
			if err != nil {
				return err
			}
			until := now.Add(time.Duration(ttl)).UTC()
			said := map[string]any{"principal": args[0], "cluster": id.Cluster.String(), "until": until.Format(time.RFC3339)}
			if out == "" {
				said["token"] = token
				if o.JSON() {
					return cli.JSON(c.OutOrStdout(), said)
				}
				_, err = fmt.Fprintln(c.OutOrStdout(), token)
				return err
			}
			if err := pki.Save(out, []byte(token+"\n"), true, renew); errors.Is(err, fs.ErrExist) {
				return cli.Fail(cli.ExitConflict, "Nothing was changed. --renew replaces what is there.", "there is a %s already", out)
			} else if err != nil {
				return err
			}
			if o.JSON() {
				said["file"] = out
				return cli.JSON(c.OutOrStdout(), said)
			}
			return render.Writef(c.OutOrStdout(), "%s: token of principal %s, until %s\n", out, args[0], until.Format("2006-01-02 15:04 UTC"))
		},
	}
	f := c.Flags()
	f.Var(&ttl, "ttl", "how long it is valid, such as 1h or 30d")
	f.StringVar(&out, "out", "", "file to write it to, in place of printing it")
	f.BoolVar(&renew, "renew", false, "replace the file that is there")
	f.StringVar(&key, "key", "", "file of the key that signs it (default: token.key in the folder)")
	f.StringVar(&cluster, "cluster", "", "id of the cluster (default: that of ca.crt in the folder)")
	return c
}
