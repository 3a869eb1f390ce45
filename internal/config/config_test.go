package config

import (
	"bytes"
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/shardd/shardd/internal/test/golden"
)

var update = flag.Bool("update", false, "rewrite the reference page")

func load(t *testing.T, file string, environ []string, args ...string) (*Config, []*Setting, error) {
	t.Helper()
	flags := pflag.NewFlagSet("start", pflag.ContinueOnError)
	AddFlags(flags)
	if file != "" {
		path := filepath.Join(t.TempDir(), "shardd.yaml")
		if err := os.WriteFile(path, []byte(file), 0o600); err != nil {
			t.Fatal(err)
		}
		args = append(args, "--config", path)
	}
	if err := flags.Parse(args); err != nil {
		t.Fatal(err)
	}
	return Load(flags, environ)
}

func TestLaterPlacesWin(t *testing.T) {
	file := "data-dir: /file\ntick: 50ms\nlog-level: warn\ncache: 64MiB\n"
	c, table, err := load(t, file, []string{"SHARDD_TICK=20ms", "SHARDD_LOG_LEVEL=error", "HOME=/x"},
		"--log-level", "debug")
	if err != nil {
		t.Fatal(err)
	}
	if c.DataDir != "/file" || c.Tick != 20*time.Millisecond || c.LogLevel != "debug" || c.CacheBytes != 64<<20 {
		t.Fatalf("got %+v", c)
	}
	for name, want := range map[string]Source{"data-dir": FromFile, "tick": FromEnv, "log-level": FromFlag,
		"http": FromDefault} {
		if got := find(table, name).From; got != want {
			t.Errorf("%s comes from %s, want %s", name, got, want)
		}
	}
}

func TestDefaultsAreValid(t *testing.T) {
	c, _, err := load(t, "", nil, "--data-dir", "d")
	if err != nil {
		t.Fatal(err)
	}
	if c.Listen != "127.0.0.1:7400" || c.GCPercent != 400 || c.ElectionTicks != 10 {
		t.Fatalf("got %+v", c)
	}
}

func TestListsAndMapsHaveAYAMLForm(t *testing.T) {
	c, _, err := load(t, "data-dir: d\njoin: [a:1, b:2]\nlabels:\n  zone: a\n  rack: \"3\"\npprof:\n", nil)
	if err != nil {
		t.Fatal(err)
	}
	if strings.Join(c.Join, " ") != "a:1 b:2" || c.Labels["zone"] != "a" || c.Labels["rack"] != "3" {
		t.Fatalf("got join %q labels %v", c.Join, c.Labels)
	}
}

func TestBadSettingsAreRefusedByName(t *testing.T) {
	for _, tc := range []struct{ name, file, env, flag, want string }{
		{"unknown key", "data-dirr: x\n", "", "", `yaml:1: unknown setting "data-dirr"; did you mean "data-dir"?`},
		{"unknown key by prefix", "tick: 1s\nlog: x\n", "", "", `did you mean "log-format"?`},
		{"unknown variable", "", "SHARDD_DATADIR=x", "", `unknown setting "SHARDD_DATADIR"; did you mean "SHARDD_DATA_DIR"?`},
		{"twice", "tick: 1s\ntick: 2s\n", "", "", ":2: tick: given twice"},
		{"not a duration", "tick: soon\n", "", "", `yaml:1: tick: "soon" is not a duration`},
		{"list for a scalar", "tick: [1s]\n", "", "", "tick: want one duration"},
		{"not a mapping", "- a\n", "", "", "want `name: value` lines"},
		{"two documents", "tick: 1s\n---\ntick: 2s\n", "", "", "more than one YAML document"},
		{"bad size", "", "SHARDD_CACHE=lots", "", `SHARDD_CACHE: cache: "lots" is not a size`},
		{"small size", "data-dir: d\ncache: 10k\n", "", "", "cache is 10240 bytes, but must be at least 1MiB"},
		{"bad address", "listen: nowhere\n", "", "", "is not host:port"},
		{"no directory", "", "", "", "give --data-dir DIR"},
		{"pprof without http", "data-dir: d\npprof: true\n", "", "", "give --http HOST:PORT"},
		{"short lease", "data-dir: d\nlease-support: 10ms\n", "", "", "lease-support is 10ms: it must be between 100ms and 1m"},
		{"no margin", "clock-margin: 0\n", "", "", "yaml:1: clock-margin is 0: it must be between 0.001 and 0.5"},
		{"not a fraction", "clock-margin: NaN\n", "", "", "clock-margin is NaN: it must be between"},
		{"missing file", "", "SHARDD_CONFIG=/does/not/exist.yaml", "", "/does/not/exist.yaml does not exist"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, _, err := load(t, tc.file, []string{tc.env})
			if err == nil || !strings.Contains(err.Error(), tc.want) {
				t.Fatalf("got %v\nwant %s", err, tc.want)
			}
		})
	}
}

// Kubernetes gives each process variables that are named after the services beside it, images say which version they hold.
func TestVariablesThatAreNoSettingsAreTakenForSuch(t *testing.T) {
	c, _, err := load(t, "", []string{"SHARDD_DATA_DIR=d", "SHARDD_SERVICE_HOST=10.0.0.9", "SHARDD_SERVICE_PORT=7400",
		"SHARDD_SERVICE_PORT_GRPC=7400", "SHARDD_PORT=tcp://10.0.0.9:7400", "SHARDD_PORT_7400_TCP=tcp://10.0.0.9:7400",
		"SHARDD_PORT_7400_TCP_PROTO=tcp", "SHARDD_PORT_7400_TCP_PORT=7400", "SHARDD_PORT_7400_TCP_ADDR=10.0.0.9",
		"SHARDD_HTTP_SERVICE_HOST=10.0.0.8", "SHARDD_HTTP_PORT=tcp://10.0.0.8:80", "SHARDD_VERSION=0.2.0"})
	if err != nil || c.DataDir != "d" {
		t.Fatalf("%+v, %v", c, err)
	}
	for _, mistake := range []string{"SHARDD_PORT=7400", "SHARDD_HTTP_PORT=80", "SHARDD_LISTEN_HOST=a"} {
		if _, _, err := load(t, "", []string{"SHARDD_DATA_DIR=d", mistake}); err == nil {
			t.Errorf("%s is not noticed", mistake)
		}
	}
}

func TestValuesAreReadAsPeopleWriteThem(t *testing.T) {
	c, _, err := load(t, "data-dir: d\ntick: 50 ms\npprof: \"yes\"\nhttp: http://127.0.0.1:8080/\nlog-level: DEBUG\ncache: 64 MB\n"+
		"join: [\" a:1\", \"http://b:2\"]\n", []string{"SHARDD_LEASES=off", "SHARDD_STOP_TIMEOUT=1 M"})
	if err != nil {
		t.Fatal(err)
	}
	if c.Tick != 50*time.Millisecond || !c.PProf || c.HTTP != "127.0.0.1:8080" || c.LogLevel != "debug" || c.CacheBytes != 64<<20 ||
		strings.Join(c.Join, " ") != "a:1 b:2" || c.Leases || c.StopTimeout != time.Minute {
		t.Errorf("got %+v", c)
	}
}

func TestAllMistakesAreNamedAtOnce(t *testing.T) {
	_, _, err := load(t, "tikc: 1s\ncache: lots\nlog-level: loud\n", []string{"SHARDD_WORKERS=many", "SHARDD_LABELS=zone=\xff"})
	for _, want := range []string{":1: unknown setting \"tikc\"", ":2: cache: \"lots\"", ":3: log-level: \"loud\" is not one of",
		"SHARDD_WORKERS: workers: \"many\"", `labels: "zone=\xff" is not UTF-8`} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v\ndoes not say %s", err, want)
		}
	}
}

func TestDumpReadsBack(t *testing.T) {
	_, table, err := load(t, "", nil, "--data-dir", "/d: x", "--join", "a:1,b:2", "--labels", "zone=a", "--cache", "96MiB",
		"--memory-limit", "-1")
	if err != nil {
		t.Fatal(err)
	}
	var first bytes.Buffer
	if err := Dump(&first, table); err != nil {
		t.Fatal(err)
	}
	_, again, err := load(t, first.String(), nil)
	if err != nil {
		t.Fatalf("%v\n%s", err, first.String())
	}
	for i, s := range table {
		if got := again[i].Value.String(); got != s.Value.String() {
			t.Errorf("%s: %q became %q", s.Name, s.Value, got)
		}
	}
}

func TestBytesRoundTrip(t *testing.T) {
	for text, want := range map[string]int64{
		"0": 0, "-1": -1, "1": 1, "1k": 1024, "1.5GiB": 3 << 29, " 2 mb ": 2 << 20,
		"4Ki": 4096, "512Mi": 512 << 20, "0.5Gi": 1 << 29, "2Ti": 2 << 40, "1Pi": 1 << 50, "1Ei": 1 << 60, "129e6": 129e6,
		"1.073741824e+09": 1 << 30, "1\u00a0gi": 1 << 30, "0.1Ki": 102,
	} {
		got, err := ParseBytes(strings.TrimSpace(text))
		if err != nil || got != want {
			t.Errorf("ParseBytes(%q) = %d, %v, want %d", text, got, err, want)
		}
		if back, err := ParseBytes(FormatBytes(got)); err != nil || back != got {
			t.Errorf("%q does not read back: %d, %v", FormatBytes(got), back, err)
		}
	}
	for _, bad := range []string{"", "k", "1x", "1e30", "99999999TiB", "0.5", "1.5", "0.0001Ki", "1i", "1iB", "1,5Gi", "10%", "NaN Gi", "Inf Gi"} {
		if n, err := ParseBytes(bad); err == nil {
			t.Errorf("ParseBytes(%q) = %d, want an error", bad, n)
		}
	}
}

func TestReferencePageIsCurrent(t *testing.T) {
	const page = "../../docs/reference/settings.md"
	var want bytes.Buffer
	if err := Markdown(&want); err != nil {
		t.Fatal(err)
	}
	golden.Compare(t, page, want.String(), *update)
}

func FuzzYAML(f *testing.F) {
	f.Add([]byte("tick: 1s\njoin: [a:1]\n"))
	f.Add([]byte("a: &x [*x]\n"))
	f.Fuzz(func(_ *testing.T, b []byte) {
		_ = fromYAML(Table(&Config{}), "f", bytes.NewReader(b)) // must not panic
	})
}

func TestAWrongFileOrAddressIsRefused(t *testing.T) {
	for arg, want := range map[string]string{
		"--config=/dev/zero":                          "too large",
		"--join=http:/10.0.0.1:7400":                  "is not host:port",
		"--join=http//10.0.0.1:7400":                  "is not host:port",
		"--join=ada:s3cr3t@10.0.0.1:7400":             "without a user or a password",
		"--trace-endpoint=http://collector:43170000":  "a port from 1 to 65535",
		"--trace-endpoint=https://ada:1#s3cr3t@host/": "without a user",
	} {
		name, value, _ := strings.Cut(arg[2:], "=")
		variable := "SHARDD_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_")) + "=" + value
		if _, _, err := load(t, "", []string{variable}); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "s3cr3t") {
			t.Errorf("%s: %v", arg, err)
		}
	}
}

func TestAKeyInPlaceOfItsFileIsNotShown(t *testing.T) {
	key := strings.Repeat("1", 64)
	for _, name := range []string{"SHARDD_STORE_KEY_FILE", "SHARDD_BACKUP_KEY_FILE"} {
		_, table, err := Load(pflag.NewFlagSet("", pflag.ContinueOnError), []string{name + "=" + key})
		if table != nil || err == nil || strings.Contains(err.Error(), key) {
			t.Errorf("%s: %d settings can be shown, and the error is %v", name, len(table), err)
		}
	}
}
