package main

import (
	"errors"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

func TestBank(t *testing.T) {
	t.Run("the program runs", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithSplits([]byte("b/2")))
			dial := client.WithDialOptions(grpc.WithContextDialer(c.Dial))
			var out strings.Builder
			if err := run(t.Context(), c.Endpoints(), &out, dial); err != nil || out.String() != "paid 60\nnot enough money\nada has 40, tom has 60\n" {
				t.Fatalf("printed %q: %v", out.String(), err)
			}
		})
	})

	t.Run("each transfer between shards happens once", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithSplits([]byte("b/2")))
			db, ctx := c.Client(t), t.Context()
			accounts, from, to := db.Prefix([]byte("b/")), []byte("b/1"), []byte("b/2")
			if _, err := accounts.Batch(ctx, client.NewBatch().Put(from, []byte("100")).Put(to, []byte("0"))); err != nil {
				t.Fatal(err)
			}
			if err := Transfer(ctx, accounts, from, []byte("b/nobody"), 1); !errors.Is(err, client.ErrNotFound) {
				t.Fatalf("to an unknown account: %v", err)
			}
			c.LoseAnswers(2)
			c.LoseWrites(1)
			var payers sync.WaitGroup
			for range 3 {
				payers.Go(func() {
					for range 5 {
						if err := Transfer(ctx, accounts, from, to, 2); err != nil {
							t.Error(err)
						}
						if b, err := Balances(ctx, accounts); err != nil || b["b/1"]+b["b/2"] != 100 {
							t.Errorf("meanwhile: %v, %v", b, err)
						}
					}
				})
			}
			payers.Wait()
			if b, err := Balances(ctx, accounts); err != nil || b["b/1"] != 70 || b["b/2"] != 30 {
				t.Errorf("after 15 transfers of 2: %v, %v", b, err)
			}
		})
	})
}

func TestTheHowToShowsTheCodeOfTheExamples(t *testing.T) {
	read := func(name string) string {
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		return string(b)
	}
	code := read("bank.go") + read("../documents/store.go") + read("../queue/jobs/jobs.go") + read("../../example_test.go")
	unindent := strings.NewReplacer("\t", "").Replace
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(read("../../../docs/howto/transactions.md")+read("../../../docs/howto/queue.md"), -1)
	if len(blocks) < 3 {
		t.Errorf("%d blocks of Go, want one for each pattern", len(blocks))
	}
	for _, b := range blocks {
		if !strings.Contains(unindent(code), unindent(b[1])) {
			t.Errorf("no example has this code:\n%s", b[1])
		}
	}
}
