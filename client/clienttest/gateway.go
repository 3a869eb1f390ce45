package clienttest

import (
	"cmp"
	"context"
	"io"
	"net"
	"slices"
	"sync"
)

// gateway gives the nodes real loopback addresses. It forwards each TCP connection to the same address on the network in
// memory, so the faults of that network apply to any client. Only clusters on the real clock have one.
type gateway struct {
	listeners []net.Listener // one per node, sorted by address
	stop      context.CancelFunc
	wg        sync.WaitGroup
}

type dialFunc func(ctx context.Context, addr string) (net.Conn, error)

// startGateway listens at count free ports until close.
func startGateway(count int, dial dialFunc) (*gateway, error) {
	ctx, stop := context.WithCancel(context.Background())
	g := &gateway{stop: stop}
	for range count {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			g.close()
			return nil, err
		}
		g.listeners = append(g.listeners, lis)
		g.wg.Go(func() {
			for {
				client, err := lis.Accept()
				if err != nil {
					return
				}
				g.wg.Go(func() { g.forward(ctx, client, dial) })
			}
		})
	}
	// Init numbers the nodes in the order of their addresses, and a test should see the same ids in every run.
	slices.SortFunc(g.listeners, func(a, b net.Listener) int { return cmp.Compare(a.Addr().String(), b.Addr().String()) })
	return g, nil
}

// forward copies between a client and its node until either closes the connection or ctx ends.
func (g *gateway) forward(ctx context.Context, client net.Conn, dial dialFunc) {
	defer client.Close()
	// A dial to an isolated node waits. Without a limit, the connections that clients have given up would pile up.
	dialling, cancel := context.WithTimeout(ctx, waitLimit)
	defer cancel()
	node, err := dial(dialling, client.LocalAddr().String())
	if err != nil {
		return
	}
	defer node.Close()
	defer context.AfterFunc(ctx, func() { _, _ = client.Close(), node.Close() })()
	// The ends learn of any error when their connection closes.
	g.wg.Go(func() {
		defer node.Close()
		_, _ = io.Copy(node, client)
		_, _ = io.Copy(io.Discard, client) // if the node has gone, its last bytes must still reach the client
	})
	_, _ = io.Copy(client, node)
}

// close ends all connections and joins all goroutines.
func (g *gateway) close() {
	g.stop()
	for _, lis := range g.listeners {
		_ = lis.Close() // fails only if it is closed already
	}
	g.wg.Wait()
}
