// Package tracing holds what the spans of clients and nodes have in common. It uses only the API of OpenTelemetry, so a
// program that imports the client does not link the SDK.
//
// A span never holds a key, a value or the text of an error, which may quote a key.
package tracing

import (
	"errors"
	"net/url"
	"strconv"
	"strings"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"

	"github.com/shardd/shardd/internal/wire"
)

// Scope is the instrumentation scope of all spans.
const Scope = "github.com/shardd/shardd"

// Attributes of spans.
const (
	Shard   attribute.Key = "shardd.shard"
	Node    attribute.Key = "shardd.node"
	Attempt attribute.Key = "shardd.attempt"
	Outcome attribute.Key = "shardd.outcome"
)

// SetOutcome records how the work of a span ended. The outcome is a word from a fixed set.
func SetOutcome(span trace.Span, outcome string, failed bool) {
	span.SetAttributes(Outcome.String(outcome))
	if failed {
		span.SetStatus(codes.Error, outcome)
	}
}

// Failed reports whether a response marks its span as an error. Results and redirections are part of normal work.
func Failed(c wire.Code) bool {
	switch c {
	case wire.OK, wire.NotFound, wire.ConditionFailed, wire.NotLeader, wire.EpochMismatch, wire.ShardNotFound:
		return false
	}
	return true
}

// CheckEndpoint checks the URL of an OTLP receiver. The error does not quote the URL, which may hold a password.
func CheckEndpoint(endpoint string) error {
	u, err := url.Parse(endpoint)
	switch {
	case err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "":
		return errors.New("must be the URL of an OTLP receiver: http://HOST:PORT, or https://HOST:PORT for TLS")
	case strings.Contains(endpoint, "@") || u.RawQuery != "":
		return errors.New("must be a URL without a user, a password or a query: put credentials into OTEL_EXPORTER_OTLP_HEADERS")
	}
	if port, err := strconv.ParseUint(u.Port(), 10, 16); u.Port() != "" && (err != nil || port == 0) {
		return errors.New("must be a URL with a port from 1 to 65535")
	}
	return nil
}
