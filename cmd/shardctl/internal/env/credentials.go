package env

import (
	"strings"

	"github.com/spf13/pflag"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpc"
)

// credentials holds the CA that the user trusts, and the user's certificate or token. Without a CA, shardctl does not use TLS.
type credentials struct {
	ca, cert, key string
	tokenFile     string
	token         string // from the environment only: others on the machine can read arguments
}

func (s *credentials) addFlags(f *pflag.FlagSet) {
	f.StringVar(&s.ca, "tls-ca", "", "CA certificate file for verifying the nodes; enables TLS (SHARDCTL_TLS_CA)")
	f.StringVar(&s.cert, "tls-cert", "", "your certificate file (SHARDCTL_TLS_CERT)")
	f.StringVar(&s.key, "tls-key", "", "private key file for your certificate (SHARDCTL_TLS_KEY)")
	f.StringVar(&s.tokenFile, "token-file", "", "file with a token to authenticate with instead of a certificate "+
		"(SHARDCTL_TOKEN_FILE, or the token in SHARDCTL_TOKEN)")
}

// fromEnv fills the empty fields from environment variables.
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

// parts returns the fields with their flags and variables. The CA comes first.
func (s *credentials) parts() []part {
	return []part{{&s.ca, "--tls-ca", "SHARDCTL_TLS_CA"}, {&s.cert, "--tls-cert", "SHARDCTL_TLS_CERT"},
		{&s.key, "--tls-key", "SHARDCTL_TLS_KEY"}, {&s.tokenFile, "--token-file", "SHARDCTL_TOKEN_FILE"},
		{&s.token, "", "SHARDCTL_TOKEN"}}
}

// says reports whether a certificate, key or token is set.
func (s *credentials) says() bool { return s.cert+s.key+s.tokenFile+s.token != "" }

// origin records the sources of the CA and the credentials, unless they are known. flags holds the values of the flags.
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

// check validates the combination of fields. If a secret was passed instead of a file name, the error does not repeat it.
func (s *credentials) check() error {
	for _, p := range s.parts() {
		if p.to != &s.token && pki.IsSecret(*p.to) {
			return cli.Fail(cli.ExitUsage, "Write the secret to a file that only you can read and pass that file, or put a token in "+
				"SHARDCTL_TOKEN. Other users may have seen the secret, so replace it.", "%s needs a file name, but was given the token or private key itself",
				p.flag)
		}
	}
	switch {
	case (s.cert == "") != (s.key == ""):
		return cli.Usagef("--tls-cert and --tls-key are needed together")
	case s.ca == "" && s.says():
		return cli.Usagef("--tls-ca is missing: a certificate or token can be sent only over TLS")
	}
	return nil
}

// clientOptions returns the credentials as options of the admin client or of the client for keys, given that package's constructors.
func clientOptions[O any](s *credentials, tls func(ca, cert, key string) O, tokenFile, token func(string) O) []O {
	if s.ca == "" {
		return nil
	}
	out := []O{tls(s.ca, s.cert, s.key)}
	switch {
	case s.tokenFile != "":
		out = append(out, tokenFile(s.tokenFile))
	case s.token != "":
		out = append(out, token(s.token))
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

// mismatch returns the cause and remedy of a TLS error, or empty strings for any other error.
func (s *credentials) mismatch(text string) (what, next string) {
	switch failure, cause := rpc.TLSFailureIn(text); failure {
	case rpc.PeerNeedsTLS:
		return "the node takes only TLS connections, but shardctl is not configured for TLS", "Pass the cluster's CA with --tls-ca. Authenticate with " +
			"--tls-cert and --tls-key, or with --token-file."
	case rpc.PeerIsPlain:
		return "shardctl uses TLS, but the node does not", "Omit --tls-ca and unset SHARDCTL_TLS_CA, or enable TLS on the " +
			"node with the settings tls-cert, tls-key and tls-ca."
	case rpc.PeerRefusesUs:
		alert := cause[strings.LastIndex(cause, ":")+1:]
		return "the node refuses the certificate in " + s.cert + ":" + alert, "`shardctl certs show " +
			s.cert + "` shows the certificate. The node's process log has the reason for the rejection."
	case rpc.HandshakeFailed:
		return "shardctl refuses the certificate of the node: " + cause, "Check that --tls-ca is the CA of this cluster."
	}
	return "", ""
}
