// Documents shows JSON documents with two indexes. It stores three users under examples/documents/, moves one of
// them, and finds them by their cities.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/shardd/shardd/client"
)

func main() {
	endpoints := flag.String("endpoints", "127.0.0.1:7400", "addresses of nodes, separated by commas")
	flag.Parse()
	if err := run(context.Background(), strings.Split(*endpoints, ","), os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "documents:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, endpoints []string, out io.Writer, opts ...client.Option) error {
	db, err := client.Open(ctx, endpoints, opts...)
	if err != nil {
		return err
	}
	defer db.Close()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	store := NewStore(db, "examples/documents/")
	for _, u := range []User{
		{ID: "ada", Name: "Ada", Mail: "ada@example.com", City: "London"},
		{ID: "alan", Name: "Alan", Mail: "alan@example.com", City: "London"},
		{ID: "tom", Name: "Tom", Mail: "tom@example.com", City: "Manchester"},
		{ID: "alan", Name: "Alan", Mail: "alan@example.com", City: "Manchester"},
	} {
		if err := store.Put(ctx, u); err != nil {
			return err
		}
	}
	for _, city := range []string{"London", "Manchester"} {
		users, err := store.InCity(ctx, city)
		if err != nil {
			return err
		}
		for _, u := range users {
			fmt.Fprintf(out, "%s: %s\n", city, u.Name)
		}
	}
	return nil
}
