package main

import (
	"context"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/cli"
)

func TestConfigCheckSaysWhatStartSays(t *testing.T) {
	withoutSettings(t)
	ended, cancel := context.WithCancel(t.Context())
	cancel() // a node that starts after all stops at once
	for flags, want := range map[string]string{
		"--listen :0":                             "set --advertise",
		"--advertise 127.0.0.1:0":                 "no host or port",
		"--memtable 2GiB":                         "memtable",
		"--disk-low 1GiB --disk-critical 2GiB":    "critical",
		"--log-floor=-5":                          "negative",
		"--heartbeat-ticks 4":                     "three times",
		"--labels a=" + strings.Repeat("x", 2000): "1024 bytes",
		"--labels a=\xff":                         "not UTF-8",
		"--backup-s3-endpoint s3.test:9000":       "https://HOST",
		"--backup-s3-endpoint http://s3.test/b":   "without a bucket",
		"--backup-s3-ca check_test.go":            "PEM",
		"--backup-s3-auth-endpoint http://[::1]":  "is for roles",
		"--name n2":                               "looks like an id",
		"--name a,b":                              "is not a name",
	} {
		var said []string
		for _, command := range []string{"config check", "start"} {
			var out strings.Builder
			args := append(strings.Fields(command+" --listen 127.0.0.1:0 "+flags), "--data-dir", t.TempDir())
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
