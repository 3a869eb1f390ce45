package transfer

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/etcd"
	"github.com/shardd/shardd/internal/userfile"
)

const etcdPasswordVariable = "SHARDCTL_ETCD_PASSWORD"

var errOnlyPrefix = errors.New("nothing is left of it without the prefix")

// etcdFlags is what `import etcd` and `export etcd` share.
type etcdFlags struct {
	config       etcd.Config
	passwordFile string
	enc          input.Encoding
	prefix, to   string // their bytes, after settle
	from         string
	dryRun       bool
	skipBad      bool
}

func (f *etcdFlags) add(c *cobra.Command) {
	fl := c.Flags()
	input.AddPrefix(c, &f.prefix, 1)
	fl.StringVar(&f.to, "to-prefix", "", "replace the prefix KEY with this text; '' strips it (default: keys stay as they are)")
	f.enc.Add(c)
	fl.StringVar(&f.from, "from", "", "go on from the position that an interrupted run has named")
	fl.BoolVar(&f.dryRun, "dry-run", false, "only read and count the rows, and name those that do not fit")
	cli.RenamedFlag(c, "check", "dry-run")
	fl.BoolVar(&f.skipBad, "skip-bad", false, "leave out the rows that do not fit")
	fl.StringVar(&f.config.CA, "etcd-cacert", "", "file of the CA that has signed etcd's certificate (default: the CAs of the system)")
	fl.StringVar(&f.config.Cert, "etcd-cert", "", "file of your certificate for etcd")
	fl.StringVar(&f.config.Key, "etcd-key", "", "file of its private key")
	fl.StringVar(&f.config.User, "etcd-user", "", "name of a user of etcd")
	fl.StringVar(&f.passwordFile, "etcd-password-file", "", "file of that user's password, - for standard input ("+
		etcdPasswordVariable+" is the password itself)")
	fl.DurationVar(&f.config.Timeout, "etcd-timeout", 10*time.Second, "longest wait for one answer of etcd")
	c.MarkFlagsRequiredTogether("etcd-cert", "etcd-key")
}

// etcdArgs wants one argument. Whoever gives none may have meant a file with the name of the command.
func etcdArgs(c *cobra.Command, args []string) error {
	if len(args) == 0 {
		return errors.New("say which etcd, there is no default; a file of rows that is called etcd is written ./etcd")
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
	return cli.Usagef("--from %s: want the position that an interrupted run with the same source and --prefix has named", f.from)
}

// client returns a client of the members that urls lists.
func (f *etcdFlags) client(c *cobra.Command, o *env.Conn, urls string) (*etcd.Client, error) {
	cfg := f.config
	cfg.URLs, cfg.Password = strings.Split(urls, ","), o.Getenv(etcdPasswordVariable)
	if f.passwordFile != "" {
		b, err := input.ReadFile("--etcd-password-file", f.passwordFile, c.InOrStdin())
		if err == nil {
			b, err = io.ReadAll(userfile.Text(bytes.NewReader(b)))
		}
		if err != nil {
			return nil, err
		}
		cfg.Password = strings.Trim(string(b), "\r\n")
	}
	switch {
	case cfg.Timeout <= 0:
		return nil, cli.Usagef("--etcd-timeout %s: want more than 0", cfg.Timeout)
	case cfg.User != "" && cfg.Password == "":
		return nil, cli.Usagef("--etcd-user takes a name alone, and needs a password in --etcd-password-file or %s", etcdPasswordVariable)
	case cfg.User == "" && f.passwordFile != "":
		return nil, cli.Usagef("--etcd-password-file needs --etcd-user")
	}
	return etcd.NewClient(cfg)
}

// advise adds a line to the advice of an error that conn.explain has returned.
func advise(err error, format string, args ...any) error {
	if e, ok := errors.AsType[*cli.Error](err); ok {
		// These commands may write a row twice.
		e.Next = strings.TrimSpace(strings.TrimPrefix(e.Next, env.MayHaveHappened) + "\n" + fmt.Sprintf(format, args...))
	}
	return err
}
