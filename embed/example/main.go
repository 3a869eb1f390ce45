package main

import (
	"context"
	"log"
	"os"

	"github.com/shardd/shardd/embed"
)

func main() {
	cfg := embed.Config{Dir: os.Getenv("DIR"), Listen: os.Getenv("LISTEN"), Peers: os.Args[1:]}
	node, db, err := embed.Open(context.Background(), cfg)
	if err != nil {
		log.Fatal(err)
	}
	starts, err := db.All().Add(context.Background(), []byte("starts"), 1)
	log.Printf("starts: %d, error: %v", starts, err)
	log.Fatal(node.Wait()) // serves until the node fails or the process is stopped
}
