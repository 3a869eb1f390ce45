package otlp

import (
	"log/slog"
	"net/url"
	"os"
	"regexp"
	"strings"

	"github.com/shardd/shardd/internal/redact"
	"github.com/shardd/shardd/internal/userfile"
)

// The exporters read OTEL_EXPORTER_OTLP_* themselves. What they cannot use they ignore, but they print it to standard error first,
// secrets included, and no option prevents that. So those parts are removed from the environment before an exporter sees them.

var (
	httpHeaderName = regexp.MustCompile("^[\\w!#$%&'*+.^`|~-]+$")
	grpcHeaderName = regexp.MustCompile(`^[\w.-]+$`)
)

// cleanEnvironment removes what the exporters cannot use, and logs where it stood. It returns the values of the headers.
func cleanEnvironment(log *slog.Logger, overHTTP bool) (secrets []string) {
	headerName := grpcHeaderName
	if overHTTP {
		headerName = httpHeaderName
	}
	for _, prefix := range []string{"OTEL_EXPORTER_OTLP_", "OTEL_EXPORTER_OTLP_TRACES_"} {
		secrets = append(secrets, cleanHeaders(log, prefix+"HEADERS", headerName)...)
		if _, err := url.Parse(variable(prefix + "ENDPOINT")); err != nil {
			log.Warn(prefix + "ENDPOINT is not a URL, and is ignored")
			setVariable(prefix+"ENDPOINT", "")
		}
		for _, name := range []string{prefix + "CERTIFICATE", prefix + "CLIENT_CERTIFICATE", prefix + "CLIENT_KEY"} {
			if variable(name) == "" {
				continue
			}
			if _, err := userfile.Read(variable(name)); err != nil { // which names the file, and that may be the key itself
				log.Warn(name + " is ignored: it must be the name of a PEM file that the node can read")
				setVariable(name, "")
			}
		}
	}
	return secrets
}

func cleanHeaders(log *slog.Logger, name string, headerName *regexp.Regexp) (values []string) {
	var good []string
	entries := strings.Split(variable(name), ",")
	for i, entry := range entries {
		key, escaped, found := strings.Cut(entry, "=")
		if value, err := url.PathUnescape(escaped); found && err == nil && headerName.MatchString(strings.TrimSpace(key)) {
			good, values = append(good, entry), append(values, value)
		} else if strings.TrimSpace(entry) != "" {
			log.Warn("a header in "+name+" is ignored: write name=value, with commas between headers, and %25 for % and %2C for a "+
				"comma in a value", "position", i+1)
		}
	}
	if len(good) < len(entries) && variable(name) != "" {
		setVariable(name, strings.Join(good, ","))
	}
	return values
}

func variable(name string) string { return strings.TrimSpace(os.Getenv(name)) }

func setVariable(name, value string) {
	_ = os.Setenv(name, value) // it fails only for bytes that the environment cannot have held
}

// shortestSecret keeps words such as "Bearer" and "1" in the texts of errors.
const shortestSecret = 7

// withoutSecrets returns the text of an error without the path of the URL and the values of headers, which a receiver may repeat.
func withoutSecrets(err error, headers []string) string {
	text := err.Error()
	for _, value := range headers {
		for word := range strings.FieldsSeq(value) {
			if len(word) >= shortestSecret {
				text = strings.ReplaceAll(text, word, redact.Mark)
			}
		}
	}
	return redact.Secrets(text)
}
