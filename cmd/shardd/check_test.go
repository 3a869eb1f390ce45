package main

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestConfigCheckSaysWhatStartSays(t *testing.T) {
	withoutSettings(t)
	ended, cancel := context.WithCancel(t.Context())
	cancel() // a node that starts after all stops at once
	for flags, want := range map[string]string{
		"--listen :0":                                 "set --advertise",
		"--advertise 127.0.0.1:0":                     "no host or port",
		"--memtable 2GiB":                             "memtable",
		"--disk-low 1GiB --disk-critical 2GiB":        "critical",
		"--log-floor=-5":                              "negative",
		"--memory-limit 2048":                         "2048 bytes, but must be at least 32MiB",
		"--snapshot-staging 64":                       "at least 1MiB",
		"--snapshot-send-limit 100":                   "at least 1KiB",
		"--view-disk-limit=-1Gi":                      "negative",
		"--disk-low 0.1":                              "not a whole number",
		"--heartbeat-ticks 4":                         "three times",
		"--labels a=" + strings.Repeat("x", 2000):     "1024 bytes",
		"--labels a=\xff":                             "not UTF-8",
		"--store-key-file DIR/keys":                   "store-key-file is in the data directory",
		"--store-key-file " + strings.Repeat("1", 64): "the value is a key",
		"--backup-key-file check_test.go":             "line 1 has more than one word",
		"--backup-s3-ca check_test.go":                "PEM",
		"--backup-s3-auth-endpoint http://[::1]":      "is for roles",
		"--listen 127.0.0.1:1 --http :1":              "have the same port",
		"--listen 0.0.0.0:0 --advertise db1:1":        "could reach it at listen 0.0.0.0:0",
		"--http :0":                                   "could reach it at http :0",
		"--etcd-listen [::]:0":                        "tls-mode: off",
		"--name n2":                                   "looks like an id",
		"--name a,b":                                  "is not a valid name",
	} {
		var said []string
		for _, command := range []string{"config check", "start"} {
			var out strings.Builder
			args := strings.Fields(strings.ReplaceAll(command+" --listen 127.0.0.1:0 --data-dir DIR "+flags, "DIR", t.TempDir()))
			if code := cli.Execute(ended, newRoot(), args, nil, &out, &out); code != cli.ExitUsage {
				t.Errorf("%s %.40s: exit code %d", command, flags, code)
			}
			line, _, _ := strings.Cut(out.String(), "\n")
			said = append(said, line)
		}
		if said[0] != said[1] || !strings.Contains(said[0], want) {
			t.Errorf("%.40s: %q, want %q from both", flags, said, want)
		}
	}
}

func TestConfigCheckLooksAtTheMachine(t *testing.T) {
	withoutSettings(t)
	dir := t.TempDir()
	file, closed := filepath.Join(dir, "file"), filepath.Join(dir, "closed")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(closed, 0o500); err != nil {
		t.Fatal(err)
	}
	type outcome struct {
		code int
		says string
	}
	cases := map[string]outcome{
		dir + "/new/data":                          {cli.ExitOK, ""},
		dir + " --http 127.0.0.1:1 --console open": {cli.ExitOK, "`http-data: open`"},
		file:           {cli.ExitUsage, "is not a directory"},
		file + "/data": {cli.ExitUsage, "is not a directory"},
		dir + " --tls-mode off --http 192.0.2.1:1": {cli.ExitOK, "192.0.2.1 is not an address of this machine"}, // reserved for documentation
	}
	if os.Geteuid() != 0 {
		cases[closed+"/data"] = outcome{cli.ExitOK, "cannot write to " + closed}
	}
	for flags, want := range cases {
		var out, errOut strings.Builder
		code := cli.Execute(t.Context(), newRoot(), strings.Fields("config check --data-dir "+flags), nil, &out, &errOut)
		if said := errOut.String(); code != want.code || !strings.Contains(said, want.says) || want.says == "" && said != "" {
			t.Errorf("%s: exit code %d, %q; want %v", flags, code, said, want)
		}
	}
	if made, err := os.ReadDir(dir); err != nil || len(made) != 2 {
		t.Errorf("the check has changed the directory: %v, %v", made, err)
	}
}

func TestConfigCheckRefusesAMalformedS3Endpoint(t *testing.T) {
	withoutSettings(t)
	var out strings.Builder
	args := []string{"config", "check", "--data-dir", t.TempDir(), "--backup-s3-endpoint", "s3.test:9000"}
	if code := cli.Execute(t.Context(), newRoot(), args, nil, &out, &out); code != 2 || !strings.Contains(out.String(), "https://HOST") {
		t.Errorf("exit code %d: %s", code, &out)
	}
}

func TestSettingsAndLimitsThatFailLaterGetAWarning(t *testing.T) {
	for _, c := range []struct{ name, value, tasks, want string }{
		{"cache", "1Gi", "4915", ""},
		{"cache", "4Gi", "max", "the cgroup allows only 2048 MiB"},
		{"disk-low", "10", "max", "disk-low is only 10 bytes"},
		{"data-dir", "/var/lib/shardd", "32", "raise TasksMax"},
		{"backup-dir", "/tmp", "max", "systemd deletes backup-dir /tmp"},
	} {
		cfg := &config.Config{}
		table := config.Table(cfg)
		testutil.Must(t, setting(table, c.name).Value.Set(c.value))
		root := fstest.MapFS{
			"sys/fs/cgroup/pids.max": {Data: []byte(c.tasks)},
			"proc/self/mountinfo":    {Data: []byte("2 1 8:1 /tmp/systemd-private-1f/tmp /tmp rw")},
		}
		got := strings.Join(hazards(root, cfg, table, memory{2 << 30, "the cgroup"}), "\n")
		if !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%+v: %q", c, got)
		}
	}
}
