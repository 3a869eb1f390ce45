// Package embed runs a Shardd node inside a Go program. The node forms a cluster alone or with its peers, or joins an existing
// one. It is an ordinary node: shardctl manages it, and it can share a cluster with nodes that shardd runs.
//
//	node, db, err := embed.Open(ctx, embed.Config{Dir: "data"})
//	if err != nil {
//		return err
//	}
//	defer node.Close()
//	_, err = db.All().Put(ctx, []byte("users/ada"), []byte("lovelace"))
//
// [Open] waits until the node is ready. [Start] returns at once, and [Node.Ready] signals readiness. The client reaches its own
// node in memory, and the other nodes over the network.
//
// The node never exits the process. If its disk fails or the cluster removes it, the node stops, closes [Node.Done], and
// [Node.Wait] returns the reason. The node handles no signals, and changes no setting of the process or of the Go runtime. Several
// nodes can run in one process, and a stopped node's directory can be started again.
//
// A program that also links go.etcd.io/raft/v3 needs a linker flag. docs/howto/embed.md has that flag and a complete example.
package embed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/node"
)

// Node is a node that runs in this process. It is safe for concurrent use.
type Node struct {
	addr     string // advertised
	listener *listener
	dial     func(ctx context.Context, addr string) (net.Conn, error) // to other nodes; nil: TCP
	labels   map[string]string

	stop  context.CancelFunc
	ready chan struct{}
	done  chan struct{}
	err   error // why the node has stopped; valid once done is closed

	mu struct {
		sync.Mutex
		waiting error // why the node is not ready; nil once it has been
		closed  bool
		clients []*client.DB
	}
}

// Open starts a node, waits until it is ready, and returns it with a client. It combines Start and Node.Client. ctx bounds only
// the wait. After an error, nothing is left running.
func Open(ctx context.Context, cfg Config, opts ...client.Option) (*Node, *client.DB, error) {
	n, err := Start(cfg)
	if err != nil {
		return nil, nil, err
	}
	db, err := n.Client(ctx, opts...)
	if err != nil {
		_ = n.Close() // if the node has failed, err says so
		return nil, nil, err
	}
	return n, db, nil
}

// Start opens the data directory, binds the address and starts the node. It does not wait for other nodes. The caller must call
// Close, even if the node stops by itself.
func Start(cfg Config) (_ *Node, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("embed: %w", err)
		}
	}()
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	nc, err := cfg.nodeConfig()
	if err != nil {
		return nil, err
	}
	if nc.Listener == nil && (cfg.Listen != "" || nc.Listen != noSocket) {
		if nc.Listener, err = net.Listen("tcp", nc.Listen); err != nil {
			return nil, err
		}
	}
	alone := nc.Listener == nil
	n := &Node{listener: listen(nc.Listener), dial: nc.Dial, labels: nc.Labels, ready: make(chan struct{}), done: make(chan struct{})}
	n.mu.waiting = errors.New("the node is starting")
	if n.addr = nc.Advertise; n.addr == "" {
		n.addr = n.listener.Addr().String()
	}
	nc.Listener = n.listener
	if alone {
		nc.Dial = func(ctx context.Context, _ string) (net.Conn, error) { return n.listener.dial(ctx) }
	}
	nc.Embedding = &node.Embedding{Founders: slices.Clone(cfg.Peers), Alone: alone, OnStartup: n.onStartup, IsProgram: inMemory}
	if len(nc.Join) == 0 && len(cfg.Peers) == 0 {
		nc.Embedding.Founders = []string{n.addr}
	}
	logs := newLogQueue(nc.Logger)
	nc.Logger = logs.logger()
	fatal, also := make(chan error, 1), nc.Fatal
	nc.Fatal = func(err error) { // it is called at most once
		fatal <- err
		if also != nil {
			also(err)
		}
	}
	inner, err := node.New(nc)
	if err != nil {
		_ = n.listener.Close() // New has usually closed it
		logs.close()
		return nil, err
	}
	var ctx context.Context
	ctx, n.stop = context.WithCancel(context.Background())
	go func() {
		defer close(n.done)
		defer logs.close()
		if err := n.supervise(ctx, inner, fatal, nc.Logger); err != nil {
			n.err = fmt.Errorf("embed: the node has failed: %w", err)
			nc.Logger.Error("the embedded node has stopped", "err", err)
		}
	}()
	return n, nil
}

const (
	// firstWarning is how long a node may take to become ready before it logs why it is not. It repeats that every minute.
	firstWarning = 10 * time.Second
	// abandonAfter is how long a node whose store has failed may take to stop. A call to the failed disk may never return.
	abandonAfter = time.Minute
)

// supervise runs the node until ctx ends or the node fails. It stops the node in the cases in which shardd exits.
func (n *Node) supervise(ctx context.Context, inner *node.Node, fatal <-chan error, log *slog.Logger) error {
	defer n.listener.Close()
	ended := make(chan error, 1)
	go func() {
		var err error
		defer func() { ended <- err }() // a fatal error of Pebble ends the goroutine that meets it
		err = inner.Run(ctx)
	}()
	warn := time.NewTimer(firstWarning)
	defer warn.Stop()
	for {
		select {
		case <-warn.C:
			if why := n.waiting(); why != nil {
				log.Warn("the embedded node is not ready yet", "reason", why)
				warn.Reset(time.Minute)
			}
		case err := <-ended:
			if len(fatal) > 0 {
				return <-fatal // any other error is a consequence
			}
			return err
		case err := <-fatal:
			inner.Kill()
			select {
			case <-ended:
				return err
			case <-time.After(abandonAfter):
				return fmt.Errorf("%w; the node did not stop within %s, so restart the process to use its directory again", err, abandonAfter)
			}
		}
	}
}

func (n *Node) onStartup(waiting error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.waiting == nil {
		return
	}
	if n.mu.waiting = waiting; waiting == nil {
		close(n.ready)
	}
}

func (n *Node) waiting() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.waiting
}

// Addr returns the address at which other nodes, other clients and shardctl reach the node, or "" if it has no socket.
func (n *Node) Addr() string {
	if n.listener.network == nil {
		return ""
	}
	return n.addr
}

// Ready returns a channel that is closed once the node is a member of a complete cluster and has reached a majority of it. The
// channel stays open if the node stops before that, so wait for Done as well.
func (n *Node) Ready() <-chan struct{} { return n.ready }

// Done returns a channel that is closed once the node has stopped, because of Close or because it has failed.
func (n *Node) Done() <-chan struct{} { return n.done }

// Wait waits until the node has stopped. It returns why the node has failed, or nil if Close has stopped it. Pass the error to
// engine.ExitCode for the exit code that shardd would have.
func (n *Node) Wait() error {
	<-n.done
	return n.err
}

// Client waits until the node is ready, and opens a client of its cluster. If ctx ends first, the error says what the node is
// waiting for. Close closes the client. A client is safe for concurrent use, so a program needs only one for each set of options.
//
// If the node has TLS, pass client.WithTLS with a certificate or a token. In a cluster without an access document, the principal of
// the first such certificate becomes the admin, and all others are denied until they get grants. Otherwise the client has no special
// rights. If the node fails, the client goes on working with the other nodes that it knows.
func (n *Node) Client(ctx context.Context, opts ...client.Option) (*client.DB, error) {
	select {
	case <-n.ready:
	case <-n.done:
	case <-ctx.Done():
		if why := n.waiting(); why != nil {
			return nil, fmt.Errorf("embed: the node is not ready: %w: %v", context.Cause(ctx), why)
		}
	}
	select {
	case <-n.done:
		return nil, cmp.Or(n.err, errClosed)
	default:
	}
	db, err := client.Open(ctx, []string{n.addr},
		slices.Concat([]client.Option{client.WithLabels(n.labels)}, opts, []client.Option{client.WithDialOptions(n.dialOptions()...)})...)
	if err != nil {
		return nil, fmt.Errorf("embed: %w", err)
	}
	n.mu.Lock()
	closed := n.mu.closed
	if !closed {
		n.mu.clients = append(n.mu.clients, db)
	}
	n.mu.Unlock()
	if closed {
		return nil, errors.Join(errClosed, db.Close())
	}
	return db, nil
}

var errClosed = fmt.Errorf("embed: the node is %w", client.ErrClosed)

// Close closes the node's clients, transfers its leaderships, stops it, and releases its directory and its address. It returns
// what Wait returns. It may be called more than once.
func (n *Node) Close() error {
	n.mu.Lock()
	clients := n.mu.clients
	n.mu.closed, n.mu.clients = true, nil
	n.mu.Unlock()
	for _, db := range clients {
		_ = db.Close() // it fails only for connections that are already closed
	}
	n.stop()
	return n.Wait()
}
