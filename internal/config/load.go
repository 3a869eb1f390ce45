package config

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"regexp"
	"strings"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/internal/userfile"
	"github.com/shardd/shardd/internal/yamlfile"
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

// IsSetting reports whether AddFlags has added f for a setting.
func IsSetting(f *pflag.Flag) bool {
	_, ok := f.Value.(Value)
	return ok
}

// AddFlags gives fs one flag for each setting, and --config.
func AddFlags(flags *pflag.FlagSet) {
	flags.String("config", "", "YAML file of settings ("+EnvFile+")")
	for _, s := range Table(&Config{}) {
		// pflag takes what stands between backquotes for the name of the value.
		f := flags.VarPF(s.Value, s.Name, "", strings.ReplaceAll(s.help(), "`", `"`))
		if s.Value.IsBoolFlag() {
			f.NoOptDefVal = "true"
		}
	}
}

// Load gives each setting its value from the flags that were set, else the environment, else the file, else its
// default, and checks them all. environ is os.Environ(). The error has a line for each mistake. The table is returned for
// display, unless a value cannot be parsed, or a plain number is out of range.
func Load(flags *pflag.FlagSet, environ []string) (*Config, []*Setting, error) {
	c := &Config{}
	table := Table(c)
	env := map[string]string{}
	for _, kv := range environ {
		k, v, _ := strings.Cut(kv, "=")
		env[k] = v
	}
	file, _ := flags.GetString("config")
	file = cmp.Or(file, env[EnvFile])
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
		if err := s.Set(f.Value.String()); err != nil {
			errs = append(errs, &BadSettingError{Where: "--" + s.Name, Name: s.Name, Err: err})
		}
		s.From, s.where = FromFlag, ""
	}
	for _, name := range []string{"backup-key-file", "store-key-file"} { // not in Set, because pflag's error would show the key
		if err := keyfile.CheckName(find(table, name).Value.String()); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", name, err))
		}
	}
	parsed := errors.Join(errs...) == nil
	for _, s := range table {
		err := s.checkRange() // only now, because a later source may replace a bad value
		errs = append(errs, err)
		if kind := s.Value.Type(); kind == "int" || kind == "fraction" {
			parsed = parsed && err == nil
		}
	}
	if !parsed {
		return nil, nil, errors.Join(errs...)
	}
	return c, table, errors.Join(append(errs, c.Validate())...)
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
	text, err := yamlfile.CheckedText(file)
	var doc *yaml.Node
	if err == nil {
		doc, err = yamlfile.Parse(text)
	}
	switch {
	case err != nil:
		return fmt.Errorf("settings file %s: %w", path, err)
	case doc == nil:
		return nil // an empty file sets nothing
	case doc.Content[0].Kind != yaml.MappingNode:
		return fmt.Errorf("settings file %s: want `name: value` lines", path)
	}
	var errs []error
	for f := range yamlfile.Fields(doc.Content[0]) {
		where, name := fmt.Sprintf("%s:%d", path, f.Key.Line), f.Key.Value
		s := find(table, name)
		if s == nil {
			errs = append(errs, &BadSettingError{Where: where, Name: name, Nearest: nearest(table, name)})
		} else if err := fromField(s, f, where); err != nil {
			errs = append(errs, &BadSettingError{Where: where, Name: name, Err: err})
		}
	}
	return errors.Join(errs...)
}

func fromField(s *Setting, f yamlfile.Field, where string) (err error) {
	text := f.Value.Value
	switch {
	case f.Repeats > 0:
		return errors.New("given twice")
	case f.Value.Kind == yaml.AliasNode:
		return yamlfile.ErrAlias
	case yamlfile.IsNull(f.Value):
		return nil // `name:` with nothing after it keeps the default
	case f.Value.Kind != yaml.ScalarNode:
		if text, err = s.Value.compound(f.Value); err != nil {
			return err
		}
	}
	s.From, s.where = FromFile, where
	return s.Set(text)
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
		if err := s.Set(v); err != nil {
			errs = append(errs, &BadSettingError{Where: k, Name: s.Name, Err: err})
			continue
		}
		s.From, s.where = FromEnv, k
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
