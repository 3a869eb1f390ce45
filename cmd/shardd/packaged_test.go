package main

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testutil"
)

// packaged reads a file that the packages hold.
func packaged(t *testing.T, name string) string {
	return testutil.ReadFile(t, filepath.Join("../../tools/release", name))
}

// checkStart has "config check" look at the arguments of a start.
func checkStart(t *testing.T, where string, args []string) {
	t.Helper()
	if len(args) == 0 || args[0] != "start" {
		t.Errorf("%s: %q does not start a node", where, args)
		return
	}
	var out bytes.Buffer
	if code := cli.Execute(context.Background(), newRoot(), append([]string{"config", "check"}, args[1:]...), nil, &out, &out); code != 0 {
		t.Errorf("%s: exit code %d: %s", where, code, out.String())
	}
}

// withoutSettings takes away what the environment says of the tests themselves, and would be read as settings.
func withoutSettings(t *testing.T) {
	t.Helper()
	for _, kv := range os.Environ() {
		if name, value, _ := strings.Cut(kv, "="); strings.HasPrefix(name, "SHARDD_") {
			t.Setenv(name, value) // puts it back at the end
			if err := os.Unsetenv(name); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// Hazard: a renamed setting or flag is noticed by whoever installs the next release.
func TestPackagesStartNodesWithSettingsThatExist(t *testing.T) {
	withoutSettings(t)
	settings := filepath.Join(t.TempDir(), "shardd.yaml")
	write := func(text string) {
		if err := os.WriteFile(settings, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	text := packaged(t, "linux/shardd.yaml")
	write(text)
	unit := regexp.MustCompile(`(?m)^ExecStart=/usr/bin/shardd (.*)$`).FindStringSubmatch(packaged(t, "linux/shardd.service"))
	if unit == nil {
		t.Fatal("the unit starts no node")
	}
	checkStart(t, "shardd.service", strings.Fields(strings.ReplaceAll(unit[1], "/etc/shardd/shardd.yaml", settings)))

	if !strings.Contains(text, "\nhttp-data: off\n") {
		t.Error("a proxy on the machine would get rows over HTTP")
	}

	// The settings in comments count too, but for the certificates, which are not there.
	hints := regexp.MustCompile(`(?m)^#   (\S+: .*)$`)
	offers := len(hints.FindAllString(text, -1))
	text = regexp.MustCompile(`(?m)^listen: .*$`).ReplaceAllString(text, "")
	text = regexp.MustCompile(`(?m)^#   tls-(ca|cert|key): .*$`).ReplaceAllString(text, "")
	write(hints.ReplaceAllString(text, "$1"))
	checkStart(t, "shardd.yaml with all that it offers", []string{"start", "--config", settings})
	if offers < 8 {
		t.Errorf("only %d settings found in comments", offers)
	}
}

func TestContainersStartNodesWithSettingsThatExist(t *testing.T) {
	withoutSettings(t)
	for _, v := range regexp.MustCompile(`SHARDD_\w+=\S+`).FindAllString(packaged(t, "image/Dockerfile"), -1) {
		name, value, _ := strings.Cut(v, "=")
		t.Setenv(name, value)
	}
	var out bytes.Buffer
	code := cli.Execute(t.Context(), newRoot(), []string{"config", "check"}, nil, &out, &out)
	if code != cli.ExitUsage || !strings.Contains(out.String(), "SHARDD_TLS_MODE=off") {
		t.Errorf("the image serves other machines without being asked to: exit code %d: %s", code, &out)
	}
	checkStart(t, "Dockerfile", []string{"start", "--tls-mode=off"})

	var compose struct {
		Services map[string]struct {
			Entrypoint, Command, Volumes, Ports []string
			Environment                         map[string]string
			Init                                bool
		}
	}
	if err := yaml.Unmarshal([]byte(packaged(t, "image/compose.yaml")), &compose); err != nil {
		t.Fatal(err)
	}
	nodes := 0
	for name, s := range compose.Services {
		if len(s.Entrypoint) == 0 {
			t.Setenv("SHARDD_TLS_MODE", s.Environment["SHARDD_TLS_MODE"])
			checkStart(t, "compose.yaml: "+name, s.Command)
			for _, port := range s.Ports {
				if !strings.HasPrefix(port, "127.0.0.1:") {
					t.Errorf("compose.yaml: %s publishes %s to other machines", name, port)
				}
			}
			if !strings.Contains(strings.Join(s.Command, " "), "--join=") {
				t.Errorf("compose.yaml: %s cannot return to its cluster after it has lost its volume", name)
			}
			if !s.Init {
				t.Errorf("compose.yaml: %s runs as process 1, which a crash ends with exit code 2", name)
			}
			for _, dir := range []string{"/tmp", "/.config"} {
				if !slices.Contains(s.Volumes, dir) || !strings.Contains(packaged(t, "image/Dockerfile"), "--chown=65532:65532 data "+dir+"\n") {
					t.Errorf("compose.yaml: shardctl cannot write to %s in %s", dir, name)
				}
			}
			nodes++
		}
	}
	if nodes != 3 {
		t.Errorf("%d nodes found in compose.yaml, want three", nodes)
	}
}
