package e2e

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"testing"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

// Hazard: each of many clients kept a connection to every node; the nodes had no file descriptor left for their own files, and
// replicas stopped until all nodes were restarted.
func TestConnectionsOfClientsLeaveTheStoreItsFiles(t *testing.T) {
	parallel(t)
	const files = 256
	c := harness.New(t, binaries(t), 3)
	for _, n := range c.Nodes {
		n.Shell = []string{fmt.Sprintf("ulimit -n %d", files)}
		n.Args = []string{"--memtable", "1MiB", "--cache", "16MiB"} // many flushes, each of which opens files
	}
	c.StartAll()
	c.Init(workload.Splits(3))
	there := c.DB()
	for shard := range 3 {
		workload.Fill(t, there, shard, 1) // it is connected to all nodes now
	}

	refused := 0
	for range files + 24 {
		for _, n := range c.Nodes {
			conn, err := net.Dial("tcp", n.Addr)
			if err != nil {
				refused++
				continue
			}
			defer conn.Close()
			// What every gRPC client begins with, and then nothing.
			if _, err := io.WriteString(conn, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"); err != nil {
				refused++
			}
		}
	}
	for shard := range 3 {
		workload.Fill(t, there, shard, 3*mib)
	}
	c.Until("a refusal is a finding of health", func(ctx context.Context) error {
		for _, n := range c.Nodes {
			h, err := c.Admin.At(n.Addr).Health(ctx)
			if err != nil {
				return err
			}
			for _, check := range h.GetChecks() {
				if check.GetName() == "files" && !check.GetOk() {
					return nil
				}
			}
		}
		return errors.New("no node reports it")
	})
	for i, n := range c.Nodes {
		log, err := os.ReadFile(n.LogPath)
		if err != nil {
			t.Fatal(err)
		}
		if !n.Proc.Running() || strings.Contains(string(log), "replica stopped") {
			t.Errorf("node %d runs: %t; the end of its log:\n%s", i, n.Proc.Running(), harness.Tail(n.LogPath, 5))
		}
	}
}
