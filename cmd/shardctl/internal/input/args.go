// Package input parses what the user passes to a command: IDs, keys, sizes, durations, and files of YAML, CSV or keys. Bad
// input is a usage error that names the flag or line. The package never contacts a cluster.
package input

import (
	"fmt"
	"io"
	"math"
	"strings"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/userfile"
)

// ClusterFlag reads the id that --cluster gives; none is zero.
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

// ID reads an id with or without its letter: n4, s12, 12.
func ID(what, letter, arg string) (uint64, error) {
	var n uint64
	digits := strings.TrimPrefix(strings.ToLower(arg), letter)
	if _, err := fmt.Sscanf(digits+" ", "%d ", &n); err != nil || fmt.Sprint(n) != digits || n == 0 {
		return 0, cli.Usagef("%q is not a %s: want %s1, %s2, ...", arg, what, letter, letter)
	}
	return n, nil
}

// ReadFile reads a small file that a flag names; - is standard input.
func ReadFile(flag, name string, in io.Reader) ([]byte, error) {
	if name == "-" {
		b, err := userfile.ReadAll(in)
		if err != nil {
			return nil, cli.Usagef("read standard input: %w", err)
		}
		return b, nil
	}
	b, err := userfile.Read(name)
	if err != nil {
		return nil, cli.Usagef("--%s: %w", flag, err)
	}
	return b, nil
}

// ReadYAML is ReadFile for a YAML file, and returns its text.
func ReadYAML(flag, name string, in io.Reader) (string, error) {
	b, err := ReadFile(flag, name, in)
	if err != nil {
		return "", err
	}
	text, err := config.YAMLText(b)
	if err == nil {
		err = config.CheckPasted(text)
	}
	if err != nil {
		return "", cli.Usagef("--%s %s: %w", flag, name, err)
	}
	return text, nil
}

// BytesFlag reads the size that a flag gives. An empty text is 0.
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

// MaxValue is the limit of one value; the cluster checks it again.
const MaxValue = 1 << 20
