package config

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/tracing"
	"github.com/shardd/shardd/internal/userfile"
)

// Value is a setting's typed slot. Set reads the text of a flag, a variable or a YAML scalar; setting the text that
// String gives changes nothing. It satisfies pflag.Value.
type Value interface {
	Set(string) error
	String() string
	// Type is the word that help and the reference show for the value.
	Type() string
	IsBoolFlag() bool
	get() reflect.Value
	compound(*yaml.Node) (string, error)
}

type value[T any] struct {
	at    *T
	typ   string
	parse func(string) (T, error)
	show  func(T) string
	yaml  func(*yaml.Node) (string, error) // text of a YAML node that is not a scalar; nil: refused
	bare  bool                             // a flag without a value means true
}

func (v *value[T]) Set(s string) error {
	t, err := v.parse(strings.TrimSpace(s))
	if err != nil {
		return err
	}
	*v.at = t
	return nil
}

func (v *value[T]) String() string     { return v.show(*v.at) }
func (v *value[T]) get() reflect.Value { return reflect.ValueOf(*v.at) }
func (v *value[T]) Type() string       { return v.typ }

// IsBoolFlag lets pflag take the flag without a value.
func (v *value[T]) IsBoolFlag() bool { return v.bare }

func (v *value[T]) compound(n *yaml.Node) (string, error) {
	if v.yaml == nil {
		return "", fmt.Errorf("want one %s", v.typ)
	}
	return v.yaml(n)
}

// slot sets *at to the default. It allocates the variable if at is nil.
func slot[T any](at *T, def T) *T {
	if at == nil {
		return &def
	}
	*at = def
	return at
}

func textVar(at *string, def, typ string, parse func(string) (string, error)) Value {
	return &value[string]{at: slot(at, def), typ: typ, parse: parse, show: func(s string) string { return s }}
}

// unlessEmpty returns a parser that accepts the empty string and whatever passes check.
func unlessEmpty(check func(string) error) func(string) (string, error) {
	return func(s string) (string, error) {
		if s == "" {
			return "", nil
		}
		return s, check(s)
	}
}

func stringVar(at *string, def string) Value {
	return textVar(at, def, "string", func(s string) (string, error) { return s, nil })
}

// pathVar is the name of a directory or a file.
func pathVar(at *string, def string) Value { return textVar(at, def, "string", userfile.Path) }

// fileVar is a pathVar for credentials. It rejects a secret, which would appear wherever the settings are printed.
func fileVar(at *string) Value {
	return textVar(at, "", "string", func(s string) (string, error) {
		if pki.IsSecret(s) {
			return "", errors.New("the value is a private key or a token, but must be the name of a file: put the secret in a " +
				"file that only the node can read")
		}
		return userfile.Path(s)
	})
}

func otlpVar(at *string) Value             { return textVar(at, "", "url", unlessEmpty(tracing.CheckEndpoint)) }
func nameVar(at *string) Value             { return textVar(at, "", "string", unlessEmpty(base.CheckNodeName)) }
func addrVar(at *string, def string) Value { return textVar(at, def, "host:port", parseAddr) }

func parseAddr(s string) (string, error) { return unlessEmpty(base.CheckAddress)(base.Address(s)) }

// BeyondLoopback reports whether other machines may be able to connect to a listen address. It resolves no names, so that a check of
// the settings gives the same result on every machine and at every start.
func BeyondLoopback(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	ip, _ := netip.ParseAddr(host) // not valid: a name, or all interfaces
	return err == nil && !ip.IsLoopback() && !strings.EqualFold(host, "localhost")
}

func enumVar(at *string, def string, words ...string) Value {
	return &value[string]{at: slot(at, def), typ: strings.Join(words, "|"), show: func(s string) string { return s },
		parse: func(s string) (string, error) {
			at := slices.IndexFunc(words, func(w string) bool { return strings.EqualFold(w, s) })
			if at < 0 {
				return "", fmt.Errorf("%q is not one of %s", s, strings.Join(words, ", "))
			}
			return words[at], nil
		}}
}

func boolVar(at *bool, def bool) Value {
	return &value[bool]{at: slot(at, def), typ: "bool", bare: true, show: strconv.FormatBool,
		parse: func(s string) (bool, error) {
			switch strings.ToLower(s) {
			case "true", "t", "1", "yes", "y", "on":
				return true, nil
			case "false", "f", "0", "no", "n", "off":
				return false, nil
			}
			return false, fmt.Errorf("%q is neither true nor false", s)
		}}
}

func intVar(at *int, def int) Value {
	return &value[int]{at: slot(at, def), typ: "int", show: strconv.Itoa,
		parse: func(s string) (int, error) {
			n, err := strconv.Atoi(s)
			if err != nil {
				return 0, fmt.Errorf("%q is not a whole number", s)
			}
			return n, nil
		}}
}

func floatVar(at *float64, def float64) Value {
	show := func(f float64) string { return strconv.FormatFloat(f, 'g', -1, 64) }
	return &value[float64]{at: slot(at, def), typ: "fraction", show: show,
		parse: func(s string) (float64, error) {
			f, err := strconv.ParseFloat(s, 64)
			if err != nil {
				return 0, fmt.Errorf("%q is not a number (such as %s)", s, show(def))
			}
			return f, nil
		}}
}

func durationVar(at *time.Duration, def time.Duration) Value {
	return &value[time.Duration]{at: slot(at, def), typ: "duration", show: time.Duration.String,
		parse: func(s string) (time.Duration, error) {
			d, err := ParseDuration(strings.ToLower(strings.Join(strings.Fields(s), ""))) // also "10 s" and "5M"
			if err != nil {
				return 0, fmt.Errorf("%q is not a duration (such as 500ms, 10s or 2m)", s)
			}
			return d, nil
		}}
}

func bytesVar(at *int64, def int64) Value {
	return &value[int64]{at: slot(at, def), typ: "bytes", parse: ParseBytes, show: FormatBytes}
}

// items returns the non-empty items of a comma-separated list.
func items(s string) []string {
	return slices.DeleteFunc(strings.Split(s, ","), func(item string) bool { return strings.TrimSpace(item) == "" })
}

func listVar(at *[]string) Value {
	return &value[[]string]{at: at, typ: "host:port,...",
		show: func(l []string) string { return strings.Join(l, ",") },
		parse: func(s string) ([]string, error) {
			var out []string
			for _, part := range items(s) {
				a, err := parseAddr(strings.TrimSpace(part))
				if err != nil {
					return nil, err
				}
				out = append(out, a)
			}
			return out, nil
		},
		yaml: func(n *yaml.Node) (string, error) {
			var l []string
			if n.Kind != yaml.SequenceNode || n.Decode(&l) != nil {
				return "", fmt.Errorf("want a list of host:port")
			}
			return strings.Join(l, ","), nil
		}}
}

func mapVar(at *map[string]string) Value {
	show := func(m map[string]string) string {
		var l []string
		for k, v := range m {
			l = append(l, k+"="+v)
		}
		slices.Sort(l)
		return strings.Join(l, ",")
	}
	return &value[map[string]string]{at: at, typ: "key=value,...", show: show,
		parse: func(s string) (map[string]string, error) {
			out := map[string]string{}
			for _, part := range items(s) {
				part = strings.TrimSpace(part)
				k, v, ok := strings.Cut(part, "=")
				if k, v = strings.TrimSpace(k), strings.TrimSpace(v); !ok || k == "" || v == "" {
					return nil, fmt.Errorf("%q is not key=value (such as zone=a)", part)
				}
				if !utf8.ValidString(part) { // reports carry labels as text, and would not be sent
					return nil, fmt.Errorf("%q is not UTF-8", part)
				}
				out[k] = v
			}
			return out, nil
		},
		yaml: func(n *yaml.Node) (string, error) {
			var m map[string]string
			if n.Kind != yaml.MappingNode || n.Decode(&m) != nil {
				return "", fmt.Errorf("want a map of label to value")
			}
			for k, v := range m {
				if strings.ContainsAny(k+v, ",=") {
					return "", fmt.Errorf("label %q: the key and the value must not contain a comma or an equals sign", k)
				}
			}
			return show(m), nil
		}}
}
