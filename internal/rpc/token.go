package rpc

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/userfile"
)

// Token returns the option by which a client shows a token with every call and stream, over TLS only.
func Token(token string) grpc.DialOption {
	return grpc.WithPerRPCCredentials(bearer(func() (string, error) { return cleanToken(token, "the token") }))
}

// TokenFile is Token for a token in a file, which is read each time: tokens live for hours, and are renewed in place.
func TokenFile(name string) grpc.DialOption {
	return grpc.WithPerRPCCredentials(bearer(func() (string, error) {
		if err := pki.CheckFileName(name); err != nil {
			return "", err
		}
		b, err := userfile.ReadText(name)
		if err != nil {
			return "", fmt.Errorf("token: %w", err)
		}
		return cleanToken(string(b), "the token in "+name)
	}))
}

// bearer is credentials.PerRPCCredentials.
type bearer func() (string, error)

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	t, err := b()
	if err != nil {
		return nil, err
	}
	return map[string]string{"authorization": "Bearer " + t}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (bearer) RequireTransportSecurity() bool { return true }

// cleanToken takes off what editors and copying add. Its errors never have the token in them.
func cleanToken(t, what string) (string, error) {
	t = strings.TrimSpace(strings.TrimPrefix(t, "\ufeff"))
	if rest, ok := strings.CutPrefix(t, "Bearer "); ok {
		t = strings.TrimSpace(rest)
	}
	switch {
	case t == "":
		return "", fmt.Errorf("%s is empty: create a token with `shardctl certs token`", what)
	case strings.ContainsFunc(t, func(r rune) bool { return r <= ' ' || r > '~' }):
		return "", fmt.Errorf("%s contains spaces or other characters that are not valid in a token: it must contain one token "+
			"and nothing else", what)
	}
	return t, nil
}
