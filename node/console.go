package node

import (
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/node/internal/port/authz"
	"github.com/shardd/shardd/node/internal/port/console"
)

// Console configures who may use the web console. The access document applies in every mode.
type Console struct {
	// Mode is "auto", "open" or "off". With auto, the default, a caller needs a certificate or a token unless it is on this
	// machine. With open, callers on other machines need none either.
	Mode string
	// Host is an extra host name under which an open console or API for data is served. IP addresses, localhost and the
	// node's own host names always work.
	Host string
}

func (c Console) validate() error {
	switch {
	case c.Mode != "" && c.Mode != "auto" && c.Mode != "open" && c.Mode != "off":
		return fmt.Errorf("console %q: want auto, open or off", c.Mode)
	case strings.ContainsAny(c.Host, ":/, "):
		return fmt.Errorf("console-host %q: want one host name, without scheme or port", c.Host)
	}
	return nil
}

// maxViewers bounds the browser tabs that one node serves.
const maxViewers = 16

func newConsole(n *Node) *console.Console {
	cfg := n.cfg.Console
	if cfg.Mode == "open" && n.httpLis != nil && n.secure.tls == nil {
		n.log.Warn("the console is open: anybody who can reach this address can change the cluster",
			"address", n.HTTPAddr(), "remedy", "use --console auto, or keep the address private")
	}
	services := authz.NewConsoleBridge(n.auth)
	for _, desc := range []*grpc.ServiceDesc{n.adminService(), n.keyspaceService(), n.backupService(), n.routeService(), n.viewService()} {
		services.RegisterService(desc, nil)
	}
	return console.New(console.Config{
		Backend: authz.ConsoleBackend{
			Authorizer: n.auth, Services: services,
			Dial:      func(addr string) (grpc.ClientConnInterface, error) { return n.conns.To(addr) },
			Anonymous: n.anonymousHTTP(cfg.Mode),
		},
		// Streams and other requests each get this many, which leaves half of the connections to probes and scrapes.
		MaxViewers: min(n.files.http/4, maxViewers),
		Interval:   min(n.cfg.Settings.ReportInterval, time.Second),
		Logger:     n.log, Registerer: n.reg,
	})
}
