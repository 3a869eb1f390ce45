package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

func TestStore(t *testing.T) {
	t.Run("the program runs", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, clienttest.WithNodes(1))
			dial := client.WithDialOptions(grpc.WithContextDialer(c.Dial))
			var out strings.Builder
			const want = "London: Ada\nManchester: Alan\nManchester: Tom\n"
			if err := run(t.Context(), c.Endpoints(), &out, dial); err != nil || out.String() != want {
				t.Fatalf("printed %q: %v", out.String(), err)
			}
		})
	})

	t.Run("one of many gets a mail address, and keeps it", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, clienttest.WithNodes(1))
			db, ctx := c.Client(t), t.Context()
			s := NewStore(db, "unique/")
			c.Split(t, []byte("unique/mail/"))
			c.LoseAnswers(1)
			winners := make(chan User, 4)
			var writers sync.WaitGroup
			for w := range cap(winners) {
				writers.Go(func() {
					u := User{ID: fmt.Sprint(w), Mail: "a@example.com", City: cities[0]}
					if err := s.Put(ctx, u); err == nil {
						winners <- u
					} else if !errors.Is(err, ErrMailTaken) {
						t.Error(err)
					}
				})
			}
			writers.Wait()
			if users, err := s.InCity(ctx, cities[0]); err != nil || len(users) != 1 || len(winners) != 1 {
				t.Fatalf("%d have won, and the store has %v: %v", len(winners), users, err)
			}
			if err := s.Put(ctx, <-winners); err != nil {
				t.Errorf("the winner again: %v", err)
			}
		})
	})

	t.Run("writers race over a split and leave no entry behind", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, clienttest.WithNodes(1))
			db, ctx := c.Client(t), t.Context()
			s, ids := NewStore(db, "race/"), []string{"a", "b", "c"}
			c.LoseAnswers(6)
			var writers sync.WaitGroup
			for w := range 4 {
				writers.Go(func() {
					for i := range 9 {
						u := User{ID: ids[i%len(ids)], Mail: fmt.Sprint(w, i), City: cities[(w+i/3)%len(cities)]}
						if err := s.Put(ctx, u); err != nil {
							t.Error(err)
						}
						found, err := s.InCity(ctx, u.City)
						if err != nil || slices.ContainsFunc(found, func(f User) bool { return f.City != u.City }) {
							t.Errorf("in %s: %+v, %v", u.City, found, err)
						}
					}
				})
			}
			c.Split(t, []byte("race/doc/b"))
			writers.Wait()
			c.Heal()
			checkIndex(t, s, ids...)
			for _, id := range ids {
				if err := s.Delete(ctx, id); err != nil {
					t.Fatal(err)
				}
			}
			checkIndex(t, s, ids...)
			for row, err := range db.Prefix([]byte("race/")).Scan(ctx) {
				t.Errorf("%s is left: %v", row.Key, err)
			}
		})
	})
}

var cities = []string{"Biel", "Biel/Bienne", "Zürich"}

// checkIndex compares what the index finds with the documents.
func checkIndex(t *testing.T, s *Store, ids ...string) {
	t.Helper()
	want := map[string][]User{}
	for _, id := range ids {
		if u, err := s.Get(t.Context(), id); err == nil {
			want[u.City] = append(want[u.City], u)
		} else if !errors.Is(err, client.ErrNotFound) {
			t.Fatal(err)
		}
	}
	for _, city := range cities {
		if got, err := s.InCity(t.Context(), city); err != nil || !slices.Equal(got, want[city]) {
			t.Fatalf("in %s: %v, want %v: %v", city, got, want[city], err)
		}
	}
}
