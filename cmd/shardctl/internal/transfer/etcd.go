package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/etcd"
	"github.com/shardd/shardd/internal/userfile"
)

const etcdPasswordVariable = "SHARDCTL_ETCD_PASSWORD"

const overwriteAdvice = "Pass --overwrite to replace the keys that the source also has, and keep all others."

var errOnlyPrefix = errors.New("the key is empty once the prefix is removed")

// etcdFlags is what `import etcd` and `export etcd` share.
type etcdFlags struct {
	config       etcd.Config
	passwordFile string
	enc          input.Encoding
	prefix, to   string // their bytes, after settle
	from         string
	dryRun       bool
	skipBad      bool
	overwrite    bool
}

func (f *etcdFlags) add(c *cobra.Command) {
	fl := c.Flags()
	input.AddPrefix(c, &f.prefix, 1)
	fl.StringVar(&f.to, "to-prefix", "", "replace the prefix KEY with this text; '' removes it (default: keys are not renamed)")
	f.enc.Add(c)
	fl.StringVar(&f.from, "from", "", "resume from the position that an interrupted run printed")
	fl.BoolVar(&f.dryRun, "dry-run", false, "read and count the rows and list those that are too large, but write nothing")
	fl.BoolVar(&f.skipBad, "skip-bad", false, "skip rows that are too large")
	fl.BoolVar(&f.overwrite, "overwrite", false, "write although the target has keys; those that the source lacks stay")
	fl.StringVar(&f.config.CA, "etcd-cacert", "", "CA certificate file for verifying etcd (default: the system's CAs)")
	fl.StringVar(&f.config.Cert, "etcd-cert", "", "client certificate file for etcd")
	fl.StringVar(&f.config.Key, "etcd-key", "", "private key file for --etcd-cert")
	fl.StringVar(&f.config.User, "etcd-user", "", "etcd user name")
	fl.StringVar(&f.passwordFile, "etcd-password-file", "", "file with the etcd user's password, or - for standard input ("+
		etcdPasswordVariable+" can hold the password itself)")
	fl.DurationVar(&f.config.Timeout, "etcd-timeout", 10*time.Second, "timeout for each request to etcd")
	c.MarkFlagsRequiredTogether("etcd-cert", "etcd-key")
}

// etcdArgs wants one argument. A user who gives none may have meant a file with the name of the command.
func etcdArgs(c *cobra.Command, args []string) error {
	if len(args) == 0 {
		return errors.New("name the etcd to use, because there is no default; to name a file of rows that is called etcd, write ./etcd")
	}
	return cobra.ExactArgs(1)(c, args)
}

// settle decodes the prefixes.
func (f *etcdFlags) settle(c *cobra.Command) error {
	if !c.Flags().Changed("to-prefix") {
		f.to = f.prefix
	}
	for _, p := range []*string{&f.prefix, &f.to} {
		b, err := f.enc.Read(*p)
		if err != nil {
			return err
		}
		*p = string(b)
	}
	return nil
}

// mapped returns the key under which a row is written.
func (f *etcdFlags) mapped(key []byte) []byte {
	return slices.Concat([]byte(f.to), key[len(f.prefix):])
}

// unmapped undoes mapped.
func (f *etcdFlags) unmapped(key []byte) []byte {
	return slices.Concat([]byte(f.prefix), key[len(f.to):])
}

// position reads the hex digits of a key in --from; nil without the flag.
func (f *etcdFlags) position(digits string) ([]byte, error) {
	if f.from == "" {
		return nil, nil
	}
	key, err := cli.Key(digits, true)
	if err != nil || len(key) == 0 || !bytes.HasPrefix(key, []byte(f.prefix)) {
		return nil, f.badPosition()
	}
	return key, nil
}

func (f *etcdFlags) badPosition() error {
	return cli.Usagef("--from %s: want the position that an interrupted run with the same source and --prefix printed", f.from)
}

// client returns a client of the members that urls lists.
func (f *etcdFlags) client(c *cobra.Command, o *env.Conn, urls string) (*etcd.Client, error) {
	cfg := f.config
	cfg.URLs, cfg.Password, cfg.Dial = strings.Split(urls, ","), o.Getenv(etcdPasswordVariable), o.Network.DialEtcd
	if f.passwordFile != "" {
		b, err := input.ReadFile("--etcd-password-file", f.passwordFile, c.InOrStdin())
		if err != nil {
			return nil, err
		}
		b, err = userfile.Decode(b)
		if err != nil {
			return nil, cli.Usagef("--etcd-password-file: %w", err)
		}
		if cfg.Password = passwordIn(string(b)); cfg.Password == "" {
			return nil, cli.Usagef("--etcd-password-file %s is empty: write the password into it", f.passwordFile)
		}
	}
	switch {
	case cfg.Timeout <= 0:
		return nil, cli.Usagef("--etcd-timeout %s: want more than 0", cfg.Timeout)
	case cfg.User != "" && cfg.Password == "":
		return nil, cli.Usagef("--etcd-user takes only a name; pass the password in --etcd-password-file or %s", etcdPasswordVariable)
	case cfg.User == "" && f.passwordFile != "":
		return nil, cli.Usagef("--etcd-password-file needs --etcd-user")
	}
	return etcd.NewClient(cfg)
}

// passwordIn returns the text of a file without the blank lines around it. Spaces on the password's own line belong to it.
func passwordIn(text string) string {
	before := text[:len(text)-len(strings.TrimLeftFunc(text, unicode.IsSpace))]
	text = text[strings.LastIndexAny(before, "\r\n")+1:]
	end := len(strings.TrimRightFunc(text, unicode.IsSpace))
	if spaces := strings.IndexAny(text[end:], "\r\n"); spaces >= 0 {
		return text[:end+spaces]
	}
	return text
}

// firstKey returns the lowest key in a range, or nil if the range is empty.
func firstKey(ctx context.Context, r *client.Range) ([]byte, error) {
	for row, err := range r.Scan(ctx, client.Limit(1), client.KeysOnly()) {
		return bytes.Clone(row.Key), err
	}
	return nil, nil
}

// advise adds a line to the advice of an error that conn.explain has returned.
func advise(err error, format string, args ...any) error {
	if e, ok := errors.AsType[*cli.Error](err); ok {
		// These commands may write a row twice.
		e.Next = strings.TrimSpace(strings.TrimPrefix(e.Next, env.MayHaveHappened) + "\n" + fmt.Sprintf(format, args...))
	}
	return err
}
