package base

import (
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
)

// Address returns the address of a node as host:port from how people write one: with blanks around it, or with http:// or
// https:// before it and a slash behind, as other systems have them. Whether TLS is used does not depend on it.
func Address(s string) string {
	s = strings.TrimSpace(s)
	for _, scheme := range []string{"http://", "https://"} {
		if len(s) > len(scheme) && strings.EqualFold(s[:len(scheme)], scheme) {
			return strings.TrimSuffix(s[len(scheme):], "/")
		}
	}
	return s
}

// Addresses does the same with each of a list, and leaves out empty ones.
func Addresses(list []string) []string {
	out := make([]string, 0, len(list))
	for _, s := range list {
		if s = Address(s); s != "" {
			out = append(out, s)
		}
	}
	return out
}

// CheckAddress says why the result of Address cannot be that of a node. It does not repeat an address that may hold a password.
func CheckAddress(s string) error {
	host, port, err := net.SplitHostPort(s)
	switch {
	case strings.Contains(s, "@"):
		return errors.New("wants host:port without a user or a password")
	case err != nil || strings.ContainsAny(host, "/\\ ,;?#\"'"):
		return fmt.Errorf("%q is not host:port (such as 127.0.0.1:7400)", s)
	}
	if _, err := strconv.ParseUint(port, 10, 16); err != nil {
		return fmt.Errorf("%q: port %q is not a number from 0 to 65535", s, port)
	}
	return nil
}
