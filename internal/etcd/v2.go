package etcd

import (
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"strings"
	"time"
)

const (
	// v2Timeout bounds the request to one member. It is short, because most members do not serve that API.
	v2Timeout = 3 * time.Second
	// v2Bytes is how much of a listing is read. The keys follow a few short fields.
	v2Bytes = 4 << 10
)

// HasV2Keys reports whether etcd lists any key through its v2 API. Up to 3.5, etcd keeps those keys in a separate store, which
// neither the v3 API nor a snapshot file shows. False proves nothing, because the v2 API may be disabled or need a login.
func (c *Client) HasV2Keys(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, min(c.cfg.Timeout, v2Timeout))
	defer cancel()
	member := strings.TrimSuffix(strings.TrimSpace(c.cfg.URLs[c.current.Load()]), "/")
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, member+"/v2/keys/", nil)
	if err != nil {
		return false
	}
	transport := &http.Transport{TLSClientConfig: c.tls, DisableKeepAlives: true} // on its own, it follows no redirect
	if dial := c.cfg.Dial; dial != nil {
		transport.DialContext = func(ctx context.Context, _, addr string) (net.Conn, error) { return dial(ctx, addr) }
	}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	// Only a directory that is not empty has the field "nodes".
	for listing := json.NewDecoder(io.LimitReader(resp.Body, v2Bytes)); resp.StatusCode == http.StatusOK; {
		token, err := listing.Token()
		if err != nil || token == "nodes" {
			return err == nil
		}
	}
	return false
}
