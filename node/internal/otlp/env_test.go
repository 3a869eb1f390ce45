package otlp

import (
	"errors"
	"log/slog"
	"os"
	"strings"
	"testing"
)

func TestMistypedVariablesReachNeitherTheExporterNorTheLog(t *testing.T) {
	for _, tc := range []struct{ name, value, kept string }{
		{"HEADERS", "Authorization: Bearer s3cr3t", ""},
		{"HEADERS", "Authorization: Basic s3cr3t==", ""},
		{"HEADERS", "a=1,x-api-key=s3cr3t%zz, b=%32", "a=1, b=%32"},
		{"TRACES_HEADERS", "a=1,s3cr3t", "a=1"},
		{"HEADERS", "s3cr3t+x==", ""},
		{"ENDPOINT", "https://ada:s3cr3t%zz@host", ""},
		{"CLIENT_KEY", "-----BEGIN PRIVATE KEY-----s3cr3t", ""},
		{"TRACES_CERTIFICATE", "/dev/zero", ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			name := "OTEL_EXPORTER_OTLP_" + tc.name
			t.Setenv(name, tc.value)
			var log strings.Builder
			cleanEnvironment(slog.New(slog.NewTextHandler(&log, nil)), false, setVariable)
			if os.Getenv(name) != tc.kept || !strings.Contains(log.String(), name) || strings.Contains(log.String(), "s3cr3t") {
				t.Errorf("%q leaves %q, and logs %s", tc.value, os.Getenv(name), log.String())
			}
		})
	}
}

func TestAReceiverThatRepeatsASecretDoesNotGetItIntoTheLog(t *testing.T) {
	t.Setenv("OTEL_EXPORTER_OTLP_HEADERS", "Authorization=Bearer%20s3cr3tvalue")
	headers := cleanEnvironment(slog.New(slog.DiscardHandler), true, setVariable)
	got := withoutSecrets(errors.New("send to https://host/s3cr3tpath 401: bad Bearer s3cr3tvalue"), headers)
	if got != "send to https://host 401: bad Bearer (redacted)" {
		t.Error(got)
	}
}
