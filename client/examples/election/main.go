// Election shows leader election that stays correct when the leader is paused. Start it twice with different names. The leader
// numbers invoices with a counter in its memory, which is correct only while no other process does the same. Suspend the leader
// with Ctrl-Z until the other process leads, and resume it with fg. It writes no number twice, and becomes a candidate again.
// Its keys are under examples/election/.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/lock"
)

var leaderKey, lastKey = []byte("examples/election/leader"), []byte("examples/election/last")

func main() {
	endpoints := flag.String("endpoints", "127.0.0.1:7400", "addresses of nodes, separated by commas")
	name := flag.String("name", fmt.Sprint("process-", os.Getpid()), "name of this candidate")
	ttl := flag.Duration("ttl", 5*time.Second, "time after which an unresponsive leader is replaced")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if err := run(ctx, strings.Split(*endpoints, ","), *name, *ttl); ctx.Err() == nil {
		fmt.Fprintln(os.Stderr, "election:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, endpoints []string, name string, ttl time.Duration) error {
	db, err := client.Open(ctx, endpoints)
	if err != nil {
		return err
	}
	defer db.Close()
	return lock.Campaign(ctx, db, leaderKey, name, ttl, func(ctx context.Context, l *lock.Lock) error {
		fmt.Printf("%s leads with token %d\n", name, l.Token())
		defer fmt.Printf("%s is no longer the leader\n", name)
		last, err := db.All().Get(ctx, lastKey)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		n, _ := strconv.Atoi(string(last.Bytes))
		for tick := time.Tick(ttl / 10); ; <-tick {
			n++
			// A pause may come at any point before this batch arrives. The shard refuses it then.
			if _, err := db.All().Batch(ctx, l.Batch().Put(lastKey, []byte(strconv.Itoa(n)))); err != nil {
				return err
			}
			fmt.Printf("%s writes invoice %d\n", name, n)
		}
	})
}
