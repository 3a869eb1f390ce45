package embed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"

	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/node"
)

// Config configures an embedded node. Only Dir is required.
type Config struct {
	// Dir is the data directory, which is created if it is missing. Each node needs its own.
	Dir string
	// Listen is the host:port at which the node serves other nodes, other clients and shardctl. Port 0 picks a free port, which
	// Node.Addr returns. By default the node opens no socket, and only this program can use it.
	Listen string
	// Advertise is the host:port at which the others reach this node. It is required if Listen names no host. Default: Listen.
	Advertise string

	// Peers lists the advertised addresses of the nodes that form a cluster together, including this node. Give all of them the
	// same list, at every start. They create the cluster once all of them run. A node that has lost its data directory joins the
	// others as a new node.
	//
	// If both Peers and Join are empty, a node with an empty directory creates a cluster of its own. If it has a fixed address, it
	// first waits 3 s, and creates none if a running cluster expects a member at that address. Once other nodes have joined it, set
	// its Join to their addresses, so that it rejoins them if it loses its directory.
	Peers []string
	// Join lists addresses of an existing cluster. A node with an empty directory joins it, and never creates a cluster.
	Join []string

	// MemoryBytes is the size from which the node derives its caches and its limits on requests. The node takes memory only as it
	// needs it. Default 512 MiB, whatever the machine has. The minimum is 128 MiB.
	MemoryBytes int64
	// TLS names the node's certificate. The program's own client then needs credentials like any other client. Default: no TLS,
	// which is allowed only on loopback addresses. To serve other machines without a certificate, set TLS.Mode to "off".
	TLS node.TLS
	// Logger receives the node's log. By default, warnings and errors go to slog.Default(). It is called from a queue, so a
	// logger that blocks loses lines, but does not hold up the node.
	Logger *slog.Logger

	// Configure may change any other setting, such as Labels or HTTP. It is called once, with the configuration that follows from
	// the fields above. Start sets Embedding afterwards. If Configure sets Fatal, the node calls it in addition to stopping.
	Configure func(*node.Config)
}

const (
	defaultMemory = 512 << 20
	leastMemory   = 128 << 20
	// mostWorkers bounds each pool of workers, so that a node on a large machine leaves most CPUs to the program.
	mostWorkers = 4
	// mostFiles bounds the node's share of the process's open files, which is otherwise one half.
	mostFiles = 8192
	// noSocket is the address of a node without Listen. Nobody can connect to port 0.
	noSocket = "127.0.0.1:0"
)

// validate checks what package node does not, and what it would explain with the flags of shardd.
func (c *Config) validate() error {
	self := cmp.Or(c.Advertise, c.Listen)
	switch {
	case c.Dir == "":
		return errors.New("Config.Dir is empty: name a directory for the node's data")
	case c.MemoryBytes != 0 && c.MemoryBytes < leastMemory:
		return fmt.Errorf("Config.MemoryBytes is %d, but a node needs at least %d (128 MiB)", c.MemoryBytes, leastMemory)
	case len(c.Peers) > 0 && len(c.Join) > 0:
		return errors.New("both Config.Peers and Config.Join are set: use Peers to form a cluster, or Join to add a node to one")
	case c.Listen == "" && (len(c.Peers) > 0 || len(c.Join) > 0 || c.Advertise != ""):
		return errors.New("Config.Listen is empty: a node with Peers, Join or Advertise needs an address to listen at")
	case c.Listen == "":
		return nil
	}
	host, _, err := net.SplitHostPort(c.Listen)
	switch {
	case err != nil:
		return fmt.Errorf("Config.Listen %q is not host:port", c.Listen)
	case c.Advertise == "" && anyHost(host):
		return fmt.Errorf("Config.Listen %q names no host: set Advertise to the address at which others reach this node", c.Listen)
	case c.Advertise != "":
		err = checkAddresses("Config.Advertise", []string{c.Advertise})
	}
	switch err := cmp.Or(err, checkAddresses("Config.Peers", c.Peers), checkAddresses("Config.Join", c.Join)); {
	case err != nil:
		return err
	case len(c.Peers) > 0 && !slices.Contains(c.Peers, self):
		return fmt.Errorf("Config.Peers %q lacks this node's address %q: list it exactly as in Advertise or Listen, "+
			"or use Join to add the node to an existing cluster", c.Peers, self)
	case slices.Equal(c.Join, []string{self}):
		return fmt.Errorf("Config.Join names only this node, %q: list other nodes, or leave Join empty to create a cluster", self)
	}
	return nil
}

// checkAddresses checks addresses that nodes will dial.
func checkAddresses(field string, addrs []string) error {
	for i, addr := range addrs {
		host, port, err := net.SplitHostPort(addr)
		if n, perr := strconv.ParseUint(port, 10, 16); err != nil || perr != nil || n == 0 || anyHost(host) {
			return fmt.Errorf("%s has %q, which is not a host:port that other nodes can reach", field, addr)
		}
		if slices.Contains(addrs[:i], addr) {
			return fmt.Errorf("%s has %q twice", field, addr)
		}
	}
	return nil
}

func anyHost(host string) bool { return host == "" || net.ParseIP(host).IsUnspecified() }

// nodeConfig returns the configuration of the node, after Configure.
func (c *Config) nodeConfig() (node.Config, error) {
	memory := cmp.Or(c.MemoryBytes, defaultMemory)
	workers := min(defaults.PerTwoCPUs(runtime.GOMAXPROCS(0)), mostWorkers)
	audit := filepath.Join(c.Dir, "audit.log")
	nc := node.Config{
		DataDir: c.Dir, Listen: cmp.Or(c.Listen, noSocket), Advertise: cmp.Or(c.Advertise, fixedAddress(c)), TLS: c.TLS,
		Join:   slices.Concat(c.Peers, c.Join),
		Logger: cmp.Or(c.Logger, slog.New(warnings{slog.Default().Handler()})), Version: version(),
		Audit: node.Audit{Log: audit}, MaxFiles: min(node.FileLimit()/2, mostFiles),
		// These are the shares that shardd gives to the caches on a small machine.
		Settings: node.Settings{
			MemoryBytes: memory, CacheBytes: memory / 8, RowCacheBytes: min(memory/32, defaults.RowCacheBytes),
			MemTableBytes: min(memory/32, defaults.MemTableBytes), EntryCacheBytes: min(memory/16, defaults.EntryCacheBytes),
			Workers: workers, ApplyWorkers: workers, MaxCompactions: workers,
		},
	}
	if c.Configure != nil {
		c.Configure(&nc)
	}
	nc.Logger = cmp.Or(nc.Logger, slog.Default())
	if err := nc.Validate(); err != nil {
		return nc, err
	}
	if nc.FS != nil { // the data directory is not on the disk
		if nc.Audit.Log == audit {
			nc.Audit.Log = ""
		}
		return nc, nil
	}
	// The program may change its working directory later. And within one process, the lock of a data directory works by its name.
	for _, path := range []*string{&nc.DataDir, &nc.TLS.Cert, &nc.TLS.Key, &nc.TLS.CA, &nc.Settings.StoreKeyFile} {
		if noKey := path == &nc.Settings.StoreKeyFile && *path == keyfile.None; *path != "" && !noKey {
			abs, err := filepath.Abs(*path)
			if err != nil {
				return nc, err
			}
			*path = abs
		}
	}
	var err error
	if nc.DataDir, err = resolve(nc.DataDir); err != nil {
		return nc, fmt.Errorf("data directory: %w", err)
	}
	if nc.Audit.Log == audit {
		nc.Audit.Log = filepath.Join(nc.DataDir, "audit.log")
	}
	return nc, nil
}

// resolve removes the symbolic links from an absolute path whose last elements may not exist yet.
func resolve(path string) (string, error) {
	resolved, err := filepath.EvalSymlinks(path)
	if parent := filepath.Dir(path); errors.Is(err, os.ErrNotExist) && parent != path {
		resolved, err = resolve(parent)
		return filepath.Join(resolved, filepath.Base(path)), err
	}
	return resolved, err
}

// fixedAddress returns Listen, unless the system picks the port. Unlike the bound address, Listen may have a host name.
func fixedAddress(c *Config) string {
	if _, port, _ := net.SplitHostPort(c.Listen); port == "0" || port == "" {
		return ""
	}
	return c.Listen
}

// version returns the release of Shardd that the program links.
func version() string {
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, m := range info.Deps {
			if m.Path == "github.com/shardd/shardd" && m.Replace == nil {
				return m.Version + " embedded"
			}
		}
	}
	return "devel embedded"
}

// warnings passes only warnings and errors on.
type warnings struct{ slog.Handler }

func (w warnings) Enabled(ctx context.Context, l slog.Level) bool {
	return l >= slog.LevelWarn && w.Handler.Enabled(ctx, l)
}

func (w warnings) WithAttrs(attrs []slog.Attr) slog.Handler {
	return warnings{w.Handler.WithAttrs(attrs)}
}
func (w warnings) WithGroup(name string) slog.Handler { return warnings{w.Handler.WithGroup(name)} }
