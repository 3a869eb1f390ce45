package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/client"

	"github.com/shardd/shardd/bench/peers/internal/front"
)

// A call is handed to dragonboat as it arrives, by the asynchronous Propose and ReadIndex, which batch what waits. A shard's
// writes end in the order in which they began, and so do its reads: one goroutine for each waits and answers, and a call
// costs no goroutine and no timer.

const (
	callTimeout = 10 * time.Second
	// queueLength is as long as dragonboat's own queue of proposals. A full queue holds up the connection.
	queueLength = 2048
)

// pending is a call that dragonboat has taken.
type pending struct {
	call  front.Frame
	state *dragonboat.RequestState
}

// queues are the calls in flight of one shard.
type queues struct {
	session       *client.Session
	writes, reads chan pending
}

// connection serves one client.
type connection struct {
	host    *dragonboat.NodeHost
	replica uint64
	conn    *front.Conn
	shards  map[uint16]*queues
	waiters sync.WaitGroup
}

func serve(ctx context.Context, host *dragonboat.NodeHost, replica uint64, conn net.Conn) {
	c := &connection{host: host, replica: replica, conn: front.NewConn(conn), shards: map[uint16]*queues{}}
	defer c.conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	for {
		call, err := c.conn.Receive()
		if err != nil {
			break // the client has gone
		}
		if err := c.begin(call); err != nil {
			c.respond(call, nil, err)
		}
	}
	for _, q := range c.shards {
		close(q.writes)
		close(q.reads)
	}
	c.waiters.Wait()
}

func (c *connection) begin(call front.Frame) error {
	shard := uint64(call.Shard)
	switch call.Kind {
	case front.Put:
		// Checked here: an entry that the state machine cannot apply would stop every node.
		if _, _, _, err := front.CutPair(call.Body); err != nil {
			return err
		}
		q := c.queues(call.Shard)
		state, err := c.host.Propose(q.session, call.Body, callTimeout)
		if err == nil {
			q.writes <- pending{call, state}
		}
		return err
	case front.Get, front.Scan:
		state, err := c.host.ReadIndex(shard, callTimeout)
		if err == nil {
			c.queues(call.Shard).reads <- pending{call, state}
		}
		return err
	case front.Lead:
		leader, _, known, err := c.host.GetLeaderID(shard)
		if err != nil || !known {
			return errors.Join(errors.New("no leader yet"), err)
		}
		if leader != c.replica {
			return errors.Join(fmt.Errorf("node %d still leads", leader), c.host.RequestLeaderTransfer(shard, c.replica))
		}
		c.respond(call, nil, nil)
		return nil
	default:
		return fmt.Errorf("there is no call of kind %d", call.Kind)
	}
}

func (c *connection) queues(shard uint16) *queues {
	q := c.shards[shard]
	if q == nil {
		// On-disk state machines must use the session that detects no repeats.
		q = &queues{c.host.GetNoOPSession(uint64(shard)), make(chan pending, queueLength), make(chan pending, queueLength)}
		c.shards[shard] = q
		c.waiters.Go(func() { c.finish(q.writes) })
		c.waiters.Go(func() { c.finish(q.reads) })
	}
	return q
}

func (c *connection) finish(queue <-chan pending) {
	for p := range queue {
		switch result := <-p.state.AppliedC(); {
		case !result.Completed():
			c.respond(p.call, nil, fmt.Errorf("not completed (timed out: %t, dropped: %t)", result.Timeout(), result.Dropped()))
		case p.call.Kind == front.Put:
			c.respond(p.call, nil, nil)
		default:
			found, err := c.host.ReadLocalNode(p.state, p.call)
			body, _ := found.([]byte)
			c.respond(p.call, body, err)
		}
		p.state.Release()
	}
}

func (c *connection) respond(call front.Frame, body []byte, err error) {
	call.Kind, call.Body = front.OK, body
	if err != nil {
		call.Kind, call.Body = front.Failed, []byte(err.Error())
	}
	c.conn.Send(call)
}
