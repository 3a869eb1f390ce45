// Peers measures Shardd beside etcd, NATS JetStream KV and dragonboat, in one run: the same YCSB driver, records, value size,
// numbers of clients and machine, three server processes each, on loopback, durable, in turn A B A B. It is a module of its own, so
// that those systems stay out of the product.
//
//	peers run --dir DIR            YCSB on all systems, then table.md and results.json in DIR
//	peers shards                   updates per second with 16, 1,024 and 8,192 shards, in turns with etcd
//	peers big --dir DIR            YCSB A and C on more data than memory, beside etcd, then table.md and results.json
//	peers aged --dir DIR           rates and costs of a store that is overwritten again and again
//	peers builds --old A --new B   two builds or two settings of shardd, in short turns
//	peers atomic                   CPU time of transactions across shards, beside etcd's STM
//	peers features                 every feature through every interface, beside etcd
//	peers keyspaces                keyspaces beside etcd, both through etcd's own client
//	peers scale                    updates per second on 3 to 12 nodes with a CPU limit each, beside independent clusters
//	peers servers DIR              builds the servers of the other systems, for run --bin DIR
//
// A repeat of a system is one fresh cluster, one load and a fixed number of updates; then its cells follow one another.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	root := &cobra.Command{Use: "peers", Short: "Measure Shardd beside other stores", SilenceUsage: true}
	root.AddCommand(runCommand(), shardsCommand(), bigCommand(), buildsCommand(), atomicCommand(), serversCommand())
	root.AddCommand(scaleCommand(), keyspacesCommand(), featuresCommand(), agedCommand())
	if err := root.ExecuteContext(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "peers:", err)
		os.Exit(1)
	}
}
