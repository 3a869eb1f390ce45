// Command caller is a long-lived user of the Go client, which package judge builds against each release. So it may use only what the
// last release has.
//
//	caller ENDPOINTS [CA CERT KEY]
//
// Each of its clients makes one kind of call, so that no call wakes the connections for another. The clients are idle until a line
// arrives on standard input. Then they call, and the program prints a line of JSON with the outcomes. The line "prompt" asks for
// reads with a short deadline, and any other line for all calls with a long one.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/shardd/shardd/client"
)

const (
	// prompt is the deadline of an interactive program. It is shorter than the pauses of a client that retries or redials.
	prompt  = 400 * time.Millisecond
	patient = 8 * time.Second
)

var present, absent, scratch = []byte("user/ada"), []byte("user/nobody"), []byte("scratch/go")

type call func(ctx context.Context, db *client.DB) error

func second[T any](_ T, err error) error { return err }

// reads wait for no disk, so they can be expected to be prompt.
var reads = map[string]call{
	"Get": func(ctx context.Context, db *client.DB) error { return second(db.All().Get(ctx, present)) },
	"Get at a follower": func(ctx context.Context, db *client.DB) error {
		return second(db.All().Get(ctx, present, client.AtFollower()))
	},
	"MultiGet": func(ctx context.Context, db *client.DB) error {
		return second(db.All().MultiGet(ctx, [][]byte{present, absent, scratch}))
	},
	"Shards": func(ctx context.Context, db *client.DB) error { return second(db.All().Shards(ctx)) },
	"Scan": func(ctx context.Context, db *client.DB) error {
		for _, err := range db.Prefix(present).Scan(ctx) {
			return err
		}
		return client.ErrNotFound
	},
	"Watch": func(ctx context.Context, db *client.DB) error {
		for _, err := range db.Key(present).Watch(ctx) {
			return err
		}
		return ctx.Err()
	},
}

var others = map[string]call{
	"Get of an absent key": func(ctx context.Context, db *client.DB) error { return second(db.All().Get(ctx, absent)) },
	"Get out of range":     func(ctx context.Context, db *client.DB) error { return second(db.Key(absent).Get(ctx, present)) },
	"Put":                  func(ctx context.Context, db *client.DB) error { return second(db.All().Put(ctx, scratch, nil)) },
	"Add to a text":        func(ctx context.Context, db *client.DB) error { return second(db.All().Add(ctx, present, 1)) },
	"CompareAndSwap": func(ctx context.Context, db *client.DB) error {
		return second(db.All().CompareAndSwap(ctx, present, 1, nil))
	},
	"Batch": func(ctx context.Context, db *client.DB) error {
		return second(db.All().Batch(ctx, client.NewBatch().Put([]byte("a/go"), nil).IfAbsent(present)))
	},
	"Snapshot": func(ctx context.Context, db *client.DB) error {
		s, err := db.Snapshot(ctx, db.Key(present))
		if err != nil {
			return err
		}
		return errors.Join(second(s.Get(ctx, present)), s.Close())
	},
	"contending transactions": contend,
}

// contend has several writers change the same two keys in different shards, while readers check that the keys stay equal.
func contend(ctx context.Context, db *client.DB) error {
	pair := [][]byte{fmt.Append(nil, "a/pair/", os.Getpid()), fmt.Append(nil, "z/pair/", os.Getpid())}
	extend := func(tx *client.Txn) error {
		rows, err := tx.MultiGet(pair)
		if err != nil {
			return err
		}
		return errors.Join(tx.Put(pair[0], fmt.Appendf(nil, "%sx", rows[0].Bytes)), tx.Put(pair[1], fmt.Appendf(nil, "%sx", rows[1].Bytes)))
	}
	errs := make([]error, 6)
	var wg sync.WaitGroup
	for i := range errs {
		wg.Go(func() {
			for round := 0; round < 3 && errs[i] == nil; round++ {
				errs[i] = errors.Join(db.Update(ctx, extend), checkPair(ctx, db, pair))
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

func checkPair(ctx context.Context, db *client.DB, pair [][]byte) error {
	var rows []client.Value
	err := db.View(ctx, func(tx *client.Txn) (err error) {
		rows, err = tx.MultiGet(pair)
		return err
	})
	if err == nil && len(rows[0].Bytes) != len(rows[1].Bytes) {
		return errors.New("a transaction is torn")
	}
	return err
}

var kinds = map[string]error{
	"ErrNotFound": client.ErrNotFound, "ErrOutOfRange": client.ErrOutOfRange, "ErrConflict": client.ErrConflict,
	"ErrSnapshotLost": client.ErrSnapshotLost, "ErrClosed": client.ErrClosed, "ErrCrossShard": client.ErrCrossShard,
	"ErrUnavailable": client.ErrUnavailable, "ErrOverloaded": client.ErrOverloaded, "ErrDiskFull": client.ErrDiskFull,
	"ErrAmbiguous": client.ErrAmbiguous, "ErrOutcomeLost": client.ErrOutcomeLost, "ErrOtherCluster": client.ErrOtherCluster,
	"ErrDenied": client.ErrDenied, "ErrInvalid": client.ErrInvalid, "ErrWatchLost": client.ErrWatchLost,
	"DeadlineExceeded": context.DeadlineExceeded,
}

// An outcome is how a call has ended. Package judge compares all fields but the error's text.
type outcome struct {
	Name  string   `json:"name"`
	OK    bool     `json:"ok"`
	Kinds []string `json:"kinds"`
	Error string   `json:"error,omitempty"`
}

// A user is a client that makes one kind of call.
type user struct {
	name string
	call call
	db   *client.DB
}

func open(calls map[string]call, copies int) (users []user) {
	var options []client.Option
	if len(os.Args) == 5 {
		options = append(options, client.WithTLS(os.Args[2], os.Args[3], os.Args[4]))
	}
	for name, call := range calls {
		for range copies {
			db, err := client.Open(context.Background(), strings.Split(os.Args[1], ","), options...)
			if err != nil {
				log.Fatal(err)
			}
			users = append(users, user{name, call, db})
		}
	}
	return users
}

// callAll has the users make their calls at the same time.
func callAll(users []user, timeout time.Duration) []outcome {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	outcomes := make([]outcome, len(users))
	var wg sync.WaitGroup
	for i, u := range users {
		wg.Go(func() {
			err := u.call(ctx, u.db)
			o := outcome{Name: u.name, OK: err == nil}
			for kind, target := range kinds {
				if errors.Is(err, target) {
					o.Kinds = append(o.Kinds, kind)
				}
			}
			if err != nil {
				o.Error = err.Error()
			}
			outcomes[i] = o
		})
	}
	wg.Wait()
	return outcomes
}

func main() {
	// Whether a call meets a pause of its client is a matter of chance, so several clients make each prompt call.
	readers := open(reads, 5)
	all := append(open(reads, 1), open(others, 1)...)
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		users, timeout := all, patient
		if lines.Text() == "prompt" {
			users, timeout = readers, prompt
		}
		if err := json.NewEncoder(os.Stdout).Encode(callAll(users, timeout)); err != nil {
			log.Fatal(err)
		}
	}
}
