package security

import (
	"cmp"
	"errors"
	"io/fs"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
)

func newCertsTokenKey(o *env.Conn, d *folder) *cobra.Command {
	var key string
	var renew bool
	c := &cobra.Command{
		Use:   "token-key",
		Short: "Create the key that signs tokens, and print its public key",
		Long: `Create the key that signs tokens, and print its public key for the access document. Nodes accept a token only if the
document lists the key that signed it. If the key already exists, the command leaves it unchanged and prints its
public key.

--renew creates a new key. Add it to the document beside the old key, and remove the old key once its tokens have
expired. Removing the old key earlier revokes all of its tokens.`,
		Example: `  shardctl certs token-key`,
		RunE: func(c *cobra.Command, _ []string) error {
			key := cmp.Or(key, d.file("token.key"))
			s, err := tokens.ReadSigner(key)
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
			out := map[string]any{"file": key, "existed": existed, "name": k.ID(), "key": k.String()}
			return render.Printf(c, o.JSON(), out, `%s: private key that signs tokens

Anyone who has this key can impersonate any principal, so keep it off the nodes. Next, add the public key to the
access document:
  tokenKeys:
    - {name: "%s", key: "%s"}
`, key, k.ID(), k)
		},
	}
	c.Flags().StringVar(&key, "key", "", "file of the key (default: token.key in --dir)")
	c.Flags().BoolVar(&renew, "renew", false, "replace the existing key with a new one")
	return c
}

func newSigner(file string, replace bool) (*tokens.Signer, error) {
	s, err := tokens.NewSigner()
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
		Short: "Create a token that authenticates a user or a program without a certificate",
		Long: `Create a token that authenticates a principal (a user or a program) without a certificate. The token is printed, or
written to a file that only you can read. Anyone who has the token can act as NAME until it expires. Nodes accept
tokens only over TLS. Pass a token in a file or an environment variable. Never pass it as an argument, which all users
of a machine can read.

The token is signed with the key that "shardctl certs token-key" creates. It is valid for the cluster of ca.crt in
--dir, or for the cluster that --cluster names.`,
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
					return cli.Fail(cli.ExitUsage, "Pass the cluster's id with --cluster. `shardctl status` prints it.", "for which cluster? %w", err)
				}
			}
			s, err := tokens.ReadSigner(cmp.Or(key, d.file("token.key")))
			if errors.Is(err, fs.ErrNotExist) {
				return cli.Fail(cli.ExitNotFound, "Create the key with `shardctl certs token-key`.", "there is no key to sign tokens with: %w", err)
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
				return render.Printf(c, o.JSON(), said, "%s\n", token)
			}
			if err := pki.Save(out, []byte(token+"\n"), true, renew); errors.Is(err, fs.ErrExist) {
				return cli.Fail(cli.ExitConflict, "Nothing was changed. Pass --renew to replace the existing file.", "there is a %s already", out)
			} else if err != nil {
				return err
			}
			said["file"] = out
			return render.Printf(c, o.JSON(), said, "%s: token of principal %s, until %s\n", out, args[0],
				until.Format("2006-01-02 15:04 UTC"))
		},
	}
	f := c.Flags()
	f.Var(&ttl, "ttl", "validity period, such as 1h or 30d")
	f.StringVar(&out, "out", "", "write the token to this file instead of printing it")
	f.BoolVar(&renew, "renew", false, "replace the existing file")
	f.StringVar(&key, "key", "", "file of the signing key (default: token.key in --dir)")
	f.StringVar(&cluster, "cluster", "", "id of the cluster (default: the id in ca.crt in --dir)")
	return c
}
