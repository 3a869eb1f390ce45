package config

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/userfile"
)

// EnvFile names the settings file when --config is not given.
const EnvFile = "SHARDD_CONFIG"

// BadSettingError is a setting that is unknown or whose value cannot be read.
type BadSettingError struct {
	Where   string // file and line, variable or flag
	Name    string
	Nearest string // the known name that is closest, if the name is unknown
	Err     error  // what is wrong with the value; nil if the name is unknown
}

// Error names the place, the setting and the remedy.
func (e *BadSettingError) Error() string {
	if e.Err != nil {
		return fmt.Sprintf("%s: %s: %v", e.Where, e.Name, e.Err)
	}
	return fmt.Sprintf("%s: unknown setting %q; did you mean %q? (`shardd config dump` lists all settings)", e.Where, e.Name,
		e.Nearest)
}

// Unwrap returns what is wrong with the value.
func (e *BadSettingError) Unwrap() error { return e.Err }

// AddFlags gives fs one flag for each setting, and --config.
func AddFlags(flags *pflag.FlagSet) {
	flags.String("config", "", "YAML file of settings ("+EnvFile+")")
	for _, s := range Table(&Config{}) {
		// pflag takes what stands between backquotes for the name of the value.
		f := flags.VarPF(s.Value, s.Name, "", strings.ReplaceAll(s.Doc, "`", `"`))
		if s.Value.IsBoolFlag() {
			f.NoOptDefVal = "true"
		}
	}
}

// Load gives each setting its value from the flags that were set, else the environment, else the file, else its
// default, and checks them all. environ is os.Environ(). The error has a line for each mistake. The table is returned for
// display, also when Validate fails.
func Load(flags *pflag.FlagSet, environ []string) (*Config, []*Setting, error) {
	c := &Config{}
	table := Table(c)
	env := map[string]string{}
	for _, kv := range environ {
		k, v, _ := strings.Cut(kv, "=")
		env[k] = v
	}
	file, _ := flags.GetString("config")
	if file == "" {
		file = env[EnvFile]
	}
	var errs []error
	if file != "" {
		errs = append(errs, fromFile(table, file))
	}
	errs = append(errs, fromEnv(table, environ))
	for _, s := range table {
		f := flags.Lookup(s.Name)
		if f == nil || !f.Changed {
			continue
		}
		if err := s.Value.Set(f.Value.String()); err != nil {
			errs = append(errs, &BadSettingError{Where: "--" + s.Name, Name: s.Name, Err: err})
		}
		s.From = FromFlag
	}
	if err := errors.Join(errs...); err != nil {
		return nil, nil, err
	}
	return c, table, c.Validate()
}

func fromFile(table []*Setting, path string) error {
	f, err := os.Open(path)
	if err != nil {
		if errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("settings file %s does not exist", path)
		}
		return fmt.Errorf("open settings file: %w", err)
	}
	defer f.Close()
	return fromYAML(table, path, f)
}

func fromYAML(table []*Setting, path string, r io.Reader) error {
	file, err := userfile.ReadAll(r)
	if err != nil {
		return fmt.Errorf("read settings file %s: %w", path, err)
	}
	text, err := YAMLText(file)
	if err == nil {
		err = CheckPasted(text)
	}
	if err != nil {
		return fmt.Errorf("settings file %s: %w", path, err)
	}
	dec := yaml.NewDecoder(strings.NewReader(text))
	var doc yaml.Node
	if err := dec.Decode(&doc); err != nil {
		if errors.Is(err, io.EOF) {
			return nil // an empty file sets nothing
		}
		return fmt.Errorf("settings file %s: %w", path, err)
	}
	if err := dec.Decode(new(yaml.Node)); !errors.Is(err, io.EOF) {
		return fmt.Errorf("settings file %s: more than one YAML document", path)
	}
	root := doc.Content[0]
	if root.Kind == yaml.ScalarNode && root.Tag == "!!null" {
		return nil
	}
	if root.Kind != yaml.MappingNode {
		return fmt.Errorf("settings file %s: want `name: value` lines", path)
	}
	seen := map[string]bool{}
	var errs []error
	for i := 0; i+1 < len(root.Content); i += 2 {
		key, val := root.Content[i], root.Content[i+1]
		where := fmt.Sprintf("%s:%d", path, key.Line)
		s := find(table, key.Value)
		if s == nil {
			errs = append(errs, &BadSettingError{Where: where, Name: key.Value, Nearest: nearest(table, key.Value)})
			continue
		}
		if seen[key.Value] {
			errs = append(errs, &BadSettingError{Where: where, Name: key.Value, Err: errors.New("given twice")})
			continue
		}
		seen[key.Value] = true
		text, err := val.Value, error(nil)
		if val.Kind != yaml.ScalarNode {
			text, err = s.Value.compound(val)
		} else if val.Tag == "!!null" {
			continue // `name:` with nothing after it keeps the default
		}
		if err == nil {
			err = s.Value.Set(text)
		}
		if err != nil {
			errs = append(errs, &BadSettingError{Where: where, Name: s.Name, Err: err})
			continue
		}
		s.From = FromFile
	}
	return errors.Join(errs...)
}

func fromEnv(table []*Setting, environ []string) error {
	var errs []error
	for _, kv := range environ {
		k, v, _ := strings.Cut(kv, "=")
		if !strings.HasPrefix(k, "SHARDD_") || k == EnvFile {
			continue
		}
		name := strings.ToLower(strings.ReplaceAll(strings.TrimPrefix(k, "SHARDD_"), "_", "-"))
		s := find(table, name)
		if s == nil {
			if k != "SHARDD_VERSION" && !aboutService.MatchString(kv) { // images say which version they hold
				errs = append(errs, &BadSettingError{Where: "environment", Name: k, Nearest: find(table, nearest(table, name)).Env()})
			}
			continue
		}
		if v == "" {
			continue // as good as unset, which some supervisors cannot say
		}
		if err := s.Value.Set(v); err != nil {
			errs = append(errs, &BadSettingError{Where: k, Name: s.Name, Err: err})
			continue
		}
		s.From = FromEnv
	}
	return errors.Join(errs...)
}

// aboutService matches the variables that Kubernetes gives every process for each service beside it. Those of a service whose
// name begins with "shardd" look like settings.
var aboutService = regexp.MustCompile(`^\w+_(SERVICE_HOST=|SERVICE_PORT(_\w+)?=|PORT=(tcp|udp|sctp)://|PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?=)`)

func find(table []*Setting, name string) *Setting {
	for _, s := range table {
		if s.Name == name {
			return s
		}
	}
	return nil
}

func nearest(table []*Setting, name string) string {
	names := make([]string, len(table))
	for i, s := range table {
		names[i] = s.Name
	}
	return Nearest(names, name)
}

// YAMLText returns the text of a YAML file as editors, shells and web pages leave it: in UTF-8 or UTF-16, with or without a
// byte order mark, with the line ends of any system. A tab at the beginning of a line, which YAML forbids, counts as two
// blanks, and so indents as far as the "- " of a list.
func YAMLText(file []byte) (string, error) {
	s := string(bytes.TrimPrefix(file, []byte("\xef\xbb\xbf")))
	if order := utf16Order(file); order != nil {
		var err error
		if s, err = fromUTF16(file, order); err != nil {
			return "", err
		}
	}
	s = strings.ReplaceAll(strings.ReplaceAll(s, "\r\n", "\n"), "\r", "\n")
	// A character that was lost on the way stands as U+FFFD in some files.
	if at := strings.IndexRune(s, utf8.RuneError); at >= 0 {
		return "", fmt.Errorf("line %d has characters that are not UTF-8: save the file as UTF-8, and write binary keys in "+
			"hex (0x...)", 1+strings.Count(s[:at], "\n"))
	}
	return expandIndents(s), nil
}

// CheckPasted names the first line of a YAML text that copying from a web page has spoiled. The parser's own errors for these
// name another line or none, and a non-breaking space cannot be seen.
func CheckPasted(text string) error {
	for i, line := range strings.Split(text, "\n") {
		switch {
		case strings.HasPrefix(line, "```"):
			return fmt.Errorf("line %d is a Markdown code fence: remove it", i+1)
		case keyAndNBSP.MatchString(line):
			return fmt.Errorf("line %d has a non-breaking space after the colon: replace it with a normal space", i+1)
		}
	}
	return nil
}

var keyAndNBSP = regexp.MustCompile(`^ *(- +)?[\w-]+:\x{a0}`)

// utf16Order returns the byte order of a text in UTF-16, nil if it is not. Without a mark the first character tells, since
// a document begins with one from ASCII.
func utf16Order(b []byte) binary.ByteOrder {
	switch {
	case len(b) < 2:
		return nil
	case b[0] == 0xff && b[1] == 0xfe, b[0] != 0 && b[0] < utf8.RuneSelf && b[1] == 0:
		return binary.LittleEndian
	case b[0] == 0xfe && b[1] == 0xff, b[0] == 0 && b[1] != 0 && b[1] < utf8.RuneSelf:
		return binary.BigEndian
	}
	return nil
}

func fromUTF16(b []byte, order binary.ByteOrder) (string, error) {
	if len(b)%2 != 0 {
		return "", errors.New("the file is UTF-16 and ends in the middle of a character: save it again as UTF-8")
	}
	units := make([]uint16, 0, len(b)/2)
	for ; len(b) > 0; b = b[2:] {
		units = append(units, order.Uint16(b))
	}
	return strings.TrimPrefix(string(utf16.Decode(units)), "\ufeff"), nil
}

// expandIndents replaces what YAML does not take for blanks at the beginning of lines: tabs, and the non-breaking blanks of
// texts that were copied from web pages.
func expandIndents(s string) string {
	if !strings.ContainsAny(s, "\t\u00a0") {
		return s
	}
	lines := strings.Split(s, "\n")
	for i, l := range lines {
		rest := strings.TrimLeft(l, " \t\u00a0")
		indent := strings.NewReplacer("\t", "  ", "\u00a0", " ").Replace(l[:len(l)-len(rest)])
		lines[i] = indent + rest
	}
	return strings.Join(lines, "\n")
}
