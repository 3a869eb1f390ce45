// Bank shows transfers between accounts. It creates two accounts under examples/bank/, and transfers money from the first to the
// second until the first has too little.
package main

import (
	"context"
	"errors"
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
		fmt.Fprintln(os.Stderr, "bank:", err)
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

	const ada, tom = "examples/bank/ada", "examples/bank/tom"
	accounts := db.Prefix([]byte("examples/bank/"))
	if _, err := accounts.Batch(ctx, client.NewBatch().Put([]byte(ada), []byte("100")).Put([]byte(tom), []byte("0"))); err != nil {
		return err
	}
	for range 2 {
		switch err := Transfer(ctx, accounts, []byte(ada), []byte(tom), 60); {
		case err == nil:
			fmt.Fprintln(out, "paid 60")
		case errors.Is(err, ErrNoFunds):
			fmt.Fprintln(out, err)
		default:
			return err
		}
	}
	balances, err := Balances(ctx, accounts)
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "ada has %d, tom has %d\n", balances[ada], balances[tom])
	return nil
}
