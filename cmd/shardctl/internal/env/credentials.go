package env

import (
	"strings"

	"github.com/spf13/pflag"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
)

// credentials is how the caller proves who it is, and whom it trusts. Without a CA it speaks plain.
type credentials struct {
	ca, cert, key string
	tokenFile     string
	token         string // from the environment only: others on the machine can read arguments
}

func (s *credentials) addFlags(f *pflag.FlagSet) {
	f.StringVar(&s.ca, "tls-ca", "", "file of the CA that has signed the certificates of the nodes; with it, TLS is spoken "+
		"(SHARDCTL_TLS_CA)")
	f.StringVar(&s.cert, "tls-cert", "", "file of your certificate (SHARDCTL_TLS_CERT)")
	f.StringVar(&s.key, "tls-key", "", "file of its private key (SHARDCTL_TLS_KEY)")
	f.StringVar(&s.tokenFile, "token-file", "", "file of a token that says who you are, in place of a certificate "+
		"(SHARDCTL_TOKEN_FILE; SHARDCTL_TOKEN is the token itself)")
}

// fromEnv takes from the environment what is not given yet.
func (s *credentials) fromEnv(getenv func(string) string) {
	for _, v := range s.parts() {
		if *v.to == "" && v.to != &s.token {
			*v.to = getenv(v.variable)
		}
	}
	if s.tokenFile == "" {
		s.token = getenv("SHARDCTL_TOKEN")
	}
}

type part struct {
	to             *string
	flag, variable string
}

// parts are the CA, and what says who calls.
func (s *credentials) parts() []part {
	return []part{{&s.ca, "--tls-ca", "SHARDCTL_TLS_CA"}, {&s.cert, "--tls-cert", "SHARDCTL_TLS_CERT"},
		{&s.key, "--tls-key", "SHARDCTL_TLS_KEY"}, {&s.tokenFile, "--token-file", "SHARDCTL_TOKEN_FILE"},
		{&s.token, "", "SHARDCTL_TOKEN"}}
}

// says reports whether something says who calls.
func (s *credentials) says() bool { return s.cert+s.key+s.tokenFile+s.token != "" }

// origin notes where CA and credentials came from, unless that is known. flags is what the flags have said.
func (s *credentials) origin(flags credentials, to *sources) {
	said := flags.parts()
	for i, p := range s.parts() {
		at := &to.who
		if i == 0 {
			at = &to.ca
		}
		switch {
		case *at != "" || *p.to == "":
		case *said[i].to != "":
			*at = p.flag
		default:
			*at = p.variable
		}
	}
}

// check reports whether the parts fit together. A secret in place of a file's name is not repeated.
func (s *credentials) check() error {
	for _, p := range s.parts() {
		if p.to != &s.token && pki.IsSecret(*p.to) {
			return cli.Fail(cli.ExitUsage, "Write it into a file that only you can read, and name that, or set SHARDCTL_TOKEN to a token. "+
				"Others may have seen this one, so make a new one.", "%s wants the name of a file, and was given a token or a private key itself",
				p.flag)
		}
	}
	switch {
	case (s.cert == "") != (s.key == ""):
		return cli.Usagef("--tls-cert and --tls-key are needed together")
	case s.ca == "" && s.says():
		return cli.Usagef("--tls-ca is missing: without it no TLS is spoken, and neither a certificate nor a token can be shown")
	}
	return nil
}

// forAdmin returns the options of admin clients.
func (s *credentials) forAdmin() (out []admin.Option) {
	if s.ca == "" {
		return nil
	}
	out = append(out, admin.WithTLS(s.ca, s.cert, s.key))
	switch {
	case s.tokenFile != "":
		out = append(out, admin.WithTokenFile(s.tokenFile))
	case s.token != "":
		out = append(out, admin.WithToken(s.token))
	}
	return out
}

// forClient returns the options of clients.
func (s *credentials) forClient() (out []client.Option) {
	if s.ca == "" {
		return nil
	}
	out = append(out, client.WithTLS(s.ca, s.cert, s.key))
	switch {
	case s.tokenFile != "":
		out = append(out, client.WithTokenFile(s.tokenFile))
	case s.token != "":
		out = append(out, client.WithToken(s.token))
	}
	return out
}

// NodeTLSFlags returns the TLS flags that a new node of this cluster needs, to be appended to a "shardd start" command.
func (o *Conn) NodeTLSFlags() string {
	if o.credentials.ca == "" {
		return ""
	}
	return " --tls-ca " + o.credentials.ca + " --tls-cert CERT --tls-key KEY"
}

// mismatch says which end does not speak TLS, if an error is about that or about certificates, and what to do. The texts are
// those of package transport, since gRPC keeps only the text of an error.
func (s *credentials) mismatch(text string) (what, next string) {
	switch {
	case strings.Contains(text, "takes only TLS"):
		return "the node takes only TLS, and shardctl speaks none", "Name the file of the cluster's CA with --tls-ca, and yours with " +
			"--tls-cert and --tls-key, or --token-file."
	case strings.Contains(text, "speaks no TLS"):
		return "shardctl speaks TLS, and the node speaks none", "Leave --tls-ca out (and SHARDCTL_TLS_CA), or give the node a certificate: " +
			"tls-cert, tls-key and tls-ca in its settings."
	case strings.Contains(text, "refuses the certificate"):
		return "the node refuses the certificate in " + s.cert + ": " + afterLast(text, "tls: "), "`shardctl certs show " + s.cert +
			"` says what is in it; the log of the node says why it is refused."
	case strings.Contains(text, "authentication handshake failed: "):
		return "shardctl refuses the certificate of the node: " + afterLast(text, "authentication handshake failed: "),
			"Does --tls-ca name the CA of this cluster?"
	}
	return "", ""
}

// afterLast returns what stands behind the last mark, without gRPC's closing quote.
func afterLast(text, mark string) string {
	return strings.TrimRight(text[strings.LastIndex(text, mark)+len(mark):], `"`)
}
