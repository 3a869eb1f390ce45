// Ratelimiter shows a rate limit that many processes share. It makes four requests for a user whose limit is three requests in
// five minutes. If you run it again within that time, all requests are denied. Its keys are under examples/ratelimiter/.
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
		fmt.Fprintln(os.Stderr, "ratelimiter:", err)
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

	limiter := NewLimiter(db, "examples/ratelimiter/", 3, 5*time.Minute)
	for i := 1; i <= 4; i++ {
		allowed, err := limiter.Allow(ctx, "ada")
		if err != nil {
			return err
		}
		verdict := "denied"
		if allowed {
			verdict = "allowed"
		}
		fmt.Fprintf(out, "request %d: %s\n", i, verdict)
	}
	return nil
}
