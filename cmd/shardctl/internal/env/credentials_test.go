package env

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/cli"
)

func TestTheEnvironmentFillsInWhatNoFlagSays(t *testing.T) {
	for _, c := range []struct {
		flags credentials
		env   map[string]string
		want  credentials
		err   string
	}{
		{want: credentials{}},
		{env: map[string]string{"SHARDCTL_TLS_CA": "ca", "SHARDCTL_TLS_CERT": "c", "SHARDCTL_TLS_KEY": "k"},
			flags: credentials{ca: "mine"}, want: credentials{ca: "mine", cert: "c", key: "k"}},
		{env: map[string]string{"SHARDCTL_TOKEN": "t"}, flags: credentials{ca: "ca"}, want: credentials{ca: "ca", token: "t"}},
		{env: map[string]string{"SHARDCTL_TOKEN": "t"}, flags: credentials{ca: "ca", tokenFile: "f"}, want: credentials{ca: "ca", tokenFile: "f"}},
		{flags: credentials{ca: "ca", cert: "c"}, err: "--tls-cert and --tls-key are needed together"},
		{flags: credentials{cert: "c", key: "k"}, err: "--tls-ca is missing"},
		{env: map[string]string{"SHARDCTL_TOKEN_FILE": "f"}, err: "--tls-ca is missing"},
	} {
		got := c.flags
		got.fromEnv(func(name string) string { return c.env[name] })
		err := got.check()
		if c.err != "" {
			if cli.ExitCode(err) != cli.ExitUsage || !strings.Contains(err.Error(), c.err) {
				t.Errorf("%+v with %v: %v, want %s", c.flags, c.env, err, c.err)
			}
		} else if err != nil || got != c.want {
			t.Errorf("%+v with %v: %+v, %v", c.flags, c.env, got, err)
		}
	}
}

func TestAnAdvisedStartHasTheFlagsForTLS(t *testing.T) {
	if got := (&Conn{}).NodeTLSFlags(); got != "" {
		t.Errorf("without TLS: %q", got)
	}
	if got := (&Conn{credentials: credentials{ca: "certs/ca.crt"}}).NodeTLSFlags(); got != " --tls-ca certs/ca.crt --tls-cert CERT --tls-key KEY" {
		t.Errorf("with TLS: %q", got)
	}
}
