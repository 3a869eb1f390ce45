// Package input parses what the user passes to a command: IDs, keys, sizes, durations, and files of YAML, CSV or keys. Bad
// input is a usage error that names the flag or line. The package never contacts a cluster.
package input

import (
	"errors"
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/userfile"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/internal/yamlfile"
)

// ClusterFlag parses the value of --cluster. An empty text gives the zero ID.
func ClusterFlag(text string) (base.ClusterID, error) {
	id, ok := base.ParseClusterID(text)
	if text != "" && !ok {
		return id, cli.Usagef("--cluster %q: want 32 hex digits, as `shardctl status` prints them", text)
	}
	return id, nil
}

// ReadKey reads a key as shardctl prints it, or its hex digits.
func ReadKey(text string, isHex bool) ([]byte, error) {
	if isHex {
		return cli.Key(text, true)
	}
	return cli.Unquote(text)
}

// ID parses an ID with or without its letter: n4, s12 or 12.
func ID(what, letter, arg string) (uint64, error) {
	var n uint64
	digits := strings.TrimPrefix(strings.ToLower(arg), letter)
	if _, err := fmt.Sscanf(digits+" ", "%d ", &n); err != nil || fmt.Sprint(n) != digits || n == 0 {
		return 0, cli.Usagef("%q is not a %s: want %s1, %s2, ...", arg, what, letter, letter)
	}
	return n, nil
}

// ReadFile reads a small file, or standard input if name is "-". what is the flag or argument to name in an error.
func ReadFile(what, name string, in io.Reader) ([]byte, error) {
	if name == "-" {
		b, err := userfile.ReadAll(in)
		if err != nil {
			return nil, cli.Usagef("read standard input: %w", err)
		}
		return b, nil
	}
	b, err := userfile.Read(name)
	if err != nil {
		return nil, cli.Usagef("%s: %w", what, err)
	}
	return b, nil
}

// ReadYAML is ReadFile for a YAML file, and returns its text.
func ReadYAML(what, name string, in io.Reader) (string, error) {
	b, err := ReadFile(what, name, in)
	if err != nil {
		return "", err
	}
	text, err := yamlfile.CheckedText(b)
	if err != nil {
		return "", cli.Usagef("%s %s: %w", what, name, err)
	}
	return text, nil
}

// BytesFlag parses the size in a flag. An empty text gives 0.
func BytesFlag(flag, text string) (uint64, error) {
	if text == "" {
		return 0, nil
	}
	n, err := config.ParseBytes(text)
	if err != nil || n <= 0 || n == math.MaxInt64 {
		return 0, cli.Usagef("--%s %q: want a number of bytes above 0, such as 16MiB", flag, text)
	}
	return uint64(n), nil
}

// RateFlag parses the bytes per second in a flag, with or without "/s". An empty text gives 0.
func RateFlag(flag, text string) (uint64, error) {
	n, err := BytesFlag(flag, strings.TrimSuffix(text, "/s"))
	if n > 0 && n < config.LeastRate {
		return 0, cli.Usagef("--%s %q is only %d bytes per second: give a unit, as in %[3]dMiB", flag, text, n)
	}
	return n, err
}

// MaxValue is the limit of one value; the cluster checks it again.
const MaxValue = 1 << 20

// AddPrefix gives c the flag --prefix, which makes the last argument a key prefix. The argument is stored in prefix, and c.Args
// and c.RunE see only the other arguments, of which c needs at least required.
func AddPrefix(c *cobra.Command, prefix *string, required int) {
	flag := &prefixFlag{command: c}
	c.Flags().VarPF(flag, "prefix", "", "select all keys that begin with KEY").NoOptDefVal = "true"
	withoutKey := func(next cobra.PositionalArgs) cobra.PositionalArgs {
		return func(c *cobra.Command, args []string) error {
			switch {
			case !flag.on:
				return next(c, args)
			case len(args) <= required:
				return errors.New("--prefix needs a KEY as the last argument")
			case len(args)-flag.argsBefore > 1: // "export --prefix users out.json" would take the key for the file
				return errors.New("--prefix takes no value: put it after the arguments, of which KEY is the last")
			}
			*prefix = args[len(args)-1]
			return next(c, args[:len(args)-1])
		}
	}
	c.Args, c.RunE = withoutKey(c.Args), withoutKey(c.RunE)
}

// prefixFlag is a switch that knows its place among the arguments. An ordinary switch would take --prefix=0 for "off", and
// the command would select all keys.
type prefixFlag struct {
	command    *cobra.Command
	on         bool
	argsBefore int
}

func (f *prefixFlag) Type() string { return "bool" }

func (f *prefixFlag) String() string { return strconv.FormatBool(f.on) }

func (f *prefixFlag) Set(text string) error {
	if text != "true" {
		return errors.New("it takes no value: write KEY --prefix")
	}
	f.on, f.argsBefore = true, f.command.Flags().NArg()
	return nil
}

// Lifetime is a duration flag that also accepts days and years.
type Lifetime time.Duration

// Set implements pflag.Value.
func (l *Lifetime) Set(s string) error {
	d, err := config.ParseDuration(s)
	if err != nil || d <= 0 || d > 100*365*24*time.Hour {
		return errors.New("want a time span of at most 100 years, such as 12h, 90d or 2y")
	}
	*l = Lifetime(d)
	return nil
}

// Type implements pflag.Value.
func (l *Lifetime) Type() string { return "duration" }

// String implements pflag.Value.
func (l *Lifetime) String() string {
	switch d, day := time.Duration(*l), 24*time.Hour; {
	case d >= 365*day && d%(365*day) == 0:
		return fmt.Sprintf("%dy", d/(365*day))
	case d >= day && d%day == 0:
		return fmt.Sprintf("%dd", d/day)
	default:
		return d.String()
	}
}

// TTL is a flag for a time to live. Zero means that the flag was not set.
type TTL time.Duration

func (f *TTL) Type() string { return "duration" }

func (f *TTL) String() string {
	if *f == 0 {
		return ""
	}
	return time.Duration(*f).String()
}

func (f *TTL) Set(s string) error {
	d, err := config.ParseDuration(s)
	if err != nil || d < time.Millisecond || d > wire.MaxTTL {
		return fmt.Errorf("%.48q is not a TTL: want a time with its unit, such as 90s, 12h or 30d, from 1ms to 100 years", s)
	}
	*f = TTL(d)
	return nil
}

func (f *TTL) Options() []client.WriteOption {
	if *f == 0 {
		return nil
	}
	return []client.WriteOption{client.TTL(time.Duration(*f))}
}
