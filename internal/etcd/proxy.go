package etcd

import (
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"strings"
)

// proxyRefusal finds the status in gRPC's error for a refused CONNECT. That error has the proxy's whole response, and an error page
// may repeat the request with its credentials.
var proxyRefusal = regexp.MustCompile(`connect handshake, .*?(?:HTTP/\S+|status code:) (\d{3})`)

// proxyAdvice names the proxy that gRPC takes from the environment, and the members that it applies to. It returns "" if there are none.
func (c *Client) proxyAdvice() string {
	if c.cfg.Dial != nil {
		return ""
	}
	var proxyHost string
	var members []string
	for _, address := range c.cfg.URLs {
		member, err := url.Parse(strings.TrimSpace(address))
		if err != nil {
			continue
		}
		member.Scheme = "https" // gRPC reads HTTPS_PROXY even for a connection without TLS
		if proxy, _ := http.ProxyFromEnvironment(&http.Request{URL: member}); proxy != nil {
			proxyHost, members = proxy.Host, append(members, member.Host)
		}
	}
	if members == nil {
		return ""
	}
	return fmt.Sprintf("Connections to etcd go through the proxy %s from HTTPS_PROXY. To connect directly, add %s to NO_PROXY. "+
		"Otherwise check that the proxy can reach etcd, and allows it.", proxyHost, strings.Join(members, ","))
}
