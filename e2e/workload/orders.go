package workload

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Orders checks that readers keep the order of writes. A writer stores an order, waits for the acknowledgement, and then stores its
// payment in another shard. No state may have a payment without its order, if one client has written both (T25). And no state may have
// either, whoever writes them, if the order was sent after the reader's first response (T24).
type Orders struct {
	// Prefixes are in rising order, and lie in different shards. Readers scan from the first to the last, and ignore other rows.
	Prefixes []string
	// Writer is a client that nobody else uses.
	Writer *client.DB
	// AllReachable reports whether every node has been running and within reach all the time so far. Only then can a node that is far
	// behind be sure to confirm the version of an order.
	AllReachable func() bool
}

// These follow a prefix. The number of a pair of rows comes next, and each value is a counter.
const (
	orderInfix   = "order/"
	paymentInfix = "paid/"
	lateInfix    = "late/"
)

// RunOrders starts the clients of Orders, which need l.Ports.
func (l *Transactions) RunOrders(o *Orders) (stop func()) {
	ctx, clients := newClientGroup(l.t.Context(), l.t)
	start := func(id int, db *client.DB, pause time.Duration, step func(*txnClient)) {
		c := &txnClient{load: l, id: id, db: db, rnd: rand.New(rand.NewPCG(l.seed, uint64(id))), turn: id}
		clients.Go(func() {
			for ; ctxutil.Sleep(ctx, c.upTo(pause)); c.turn++ {
				step(c)
			}
		})
	}
	pair := 0
	start(200, o.Writer, 200*time.Millisecond, func(c *txnClient) {
		// After a failure, a late copy of the order could replace the next one.
		if !o.writePair(c, pair) || c.turn%50 == 0 {
			pair++
		}
	})
	start(201, l.db, 200*time.Millisecond, o.audit)
	return clients.stop
}

func (o *Orders) key(place int, infix string, number int) string {
	return fmt.Sprint(o.Prefixes[place%len(o.Prefixes)], infix, number)
}

// writePair reports whether both writes were acknowledged.
func (o *Orders) writePair(c *txnClient, pair int) bool {
	var last uint64
	for i, infix := range []string{orderInfix, paymentInfix} {
		key := o.key(pair+i, infix, pair)
		outcome := c.write("orders: put", func(ctx context.Context) error {
			version, err := c.db.All().Put(ctx, []byte(key), fmt.Append(nil, c.turn))
			if err == nil && version <= last && o.AllReachable() {
				return fmt.Errorf("%s has got version %d, after its order had got %d", key, version, last)
			}
			last = version
			return err
		})
		if outcome != history.Committed {
			return false
		}
	}
	return true
}

// audit reads one state, each time in another way. After the first response, it has others write an order and its payment.
func (o *Orders) audit(c *txnClient) {
	readers := stateReaders()
	way := readers[c.turn%len(readers)]
	all := span{o.Prefixes[0], o.Prefixes[len(o.Prefixes)-1] + "\x7f"}
	c.read("orders: "+way.name, func(ctx context.Context) error {
		rows, value := Rows{}, strconv.Itoa(c.turn)
		var late []string
		err := way.read(ctx, c, all, rows, func() { late = o.writeLate(c, value) })
		if err != nil {
			return err
		}
		for _, key := range late {
			if rows[key] == value {
				return fmt.Errorf("the state has %s, which was sent after the first response", key)
			}
		}
		return o.checkPayments(rows)
	})
}

// writeLate writes two rows in turn, through any two interfaces. It returns the keys that it has sent.
func (o *Orders) writeLate(c *txnClient, value string) (keys []string) {
	for _, place := range c.rnd.Perm(len(o.Prefixes))[:2] {
		key := o.key(place, lateInfix, c.id)
		keys = append(keys, key)
		if c.write("orders: late put", func(ctx context.Context) error { return putAnyhow(ctx, c, key, value) }) != history.Committed {
			break
		}
	}
	return keys
}

func putAnyhow(ctx context.Context, c *txnClient, key, value string) (err error) {
	switch c.rnd.IntN(3) {
	case 0:
		_, err = c.load.bare.All().Put(ctx, []byte(key), []byte(value))
		return err
	case 1:
		_, err = c.load.Ports.send(ctx, c.rnd, httpRequest{method: http.MethodPut, target: "kv/" + key, body: value})
	default:
		err = c.load.Ports.unary(c.rnd, func(kv pb.KVServiceClient) error {
			_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
			return err
		})
	}
	return asClientError(err)
}

func (o *Orders) checkPayments(rows Rows) error {
	for key, value := range rows {
		_, number, isPayment := strings.Cut(key, paymentInfix)
		if !isPayment {
			continue
		}
		pair, badKey := strconv.Atoi(number)
		paid, badValue := strconv.Atoi(value)
		if err := errors.Join(badKey, badValue); err != nil {
			return err
		}
		order := o.key(pair, orderInfix, pair)
		if ordered, _ := strconv.Atoi(rows[order]); ordered < paid { // an absent row counts as 0
			return fmt.Errorf("the state has payment %d in %s, but only order %d in %s", paid, key, ordered, order)
		}
	}
	return nil
}

// stateReader adds the rows of one state of a span to rows. It calls responded after its first response, unless that is also the last.
type stateReader struct {
	name string
	read func(ctx context.Context, c *txnClient, s span, rows Rows, responded func()) error
}

func stateReaders() []stateReader {
	return []stateReader{
		{"scan", readByScan},
		{"read", readByRead},
		{"begin", readByBegin},
		{"pages over gRPC", overGRPC(false)},
		{"begin over gRPC", overGRPC(true)},
		{"pages over HTTP", overHTTP(false)},
		{"begin over HTTP", overHTTP(true)},
	}
}

// add takes the rows of a scan, and calls afterFirst after the first.
func (r Rows) add(scan iter.Seq2[client.Row, error], afterFirst func()) error {
	for row, err := range scan {
		if err != nil {
			return err
		}
		r[string(row.Key)] = string(row.Value)
		afterFirst()
		afterFirst = func() {}
	}
	return nil
}

func readByScan(ctx context.Context, c *txnClient, s span, rows Rows, responded func()) error {
	return rows.add(s.in(c.db).Scan(ctx), responded)
}

func readByRead(ctx context.Context, c *txnClient, s span, rows Rows, responded func()) error {
	return s.in(c.db).Read(ctx, func(tx *client.Txn) error {
		responded()
		return rows.add(tx.Scan(s.in(c.db)), func() {})
	})
}

func readByBegin(ctx context.Context, c *txnClient, s span, rows Rows, responded func()) error {
	tx, err := s.in(c.db).Begin(ctx)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	responded()
	return rows.add(tx.Scan(s.in(c.db)), func() {})
}

// overGRPC returns a reader whose first response is that of Begin, or else a page with one row.
func overGRPC(begins bool) func(context.Context, *txnClient, span, Rows, func()) error {
	return func(ctx context.Context, c *txnClient, s span, rows Rows, responded func()) error {
		req := &pb.ScanRequest{Start: []byte(s.start), End: []byte(s.end), Read: &pb.ReadOptions{}, Limit: 1}
		begin := func(kv pb.KVServiceClient) error {
			resp, err := kv.Begin(ctx, &pb.BeginRequest{Start: req.Start, End: req.End})
			req.Read.StateToken = resp.GetStateToken()
			return err
		}
		scan := func(kv pb.KVServiceClient) error {
			page, err := kv.Scan(ctx, req)
			for _, row := range page.GetRows() {
				rows[string(row.Key)] = string(row.Value)
			}
			req.Start, req.Read.StateToken = page.GetNext(), page.GetStateToken()
			return err
		}
		first := scan
		if begins {
			first = begin
		}
		err := c.load.Ports.unary(c.rnd, first)
		if err == nil && len(req.Start) > 0 {
			responded()
		}
		for req.Limit = 0; err == nil && len(req.Start) > 0; {
			err = c.load.Ports.unary(c.rnd, scan)
		}
		return asClientError(err)
	}
}

// overHTTP is overGRPC for the HTTP API.
func overHTTP(begins bool) func(context.Context, *txnClient, span, Rows, func()) error {
	return func(ctx context.Context, c *txnClient, s span, rows Rows, responded func()) error {
		// call returns the parameter with which the scan goes on, or "".
		call := func(method, target string) (next string, err error) {
			body, err := c.load.Ports.send(ctx, c.rnd, httpRequest{method: method, target: target})
			if err != nil {
				return "", asClientError(err)
			}
			var resp struct {
				Rows        []jsonRow
				Next, State string
			}
			err = json.Unmarshal(body, &resp)
			for _, row := range resp.Rows {
				row.addTo(rows)
			}
			if resp.Next != "" {
				next = "&page=" + resp.Next
			} else if method == http.MethodPost {
				next = "&state=" + resp.State
			}
			return next, err
		}
		method, first := http.MethodGet, "kv?limit=1&"
		if begins {
			method, first = http.MethodPost, "begin?"
		}
		next, err := call(method, first+s.query())
		if err == nil && next != "" {
			responded()
		}
		for err == nil && next != "" {
			next, err = call(http.MethodGet, "kv?"+s.query()+next)
		}
		return err
	}
}
