// Package kv has the commands that read, write and watch keys. They use the public client package only.
package kv

import (
	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
)

// Commands returns the top-level commands of this package.
func Commands(o *env.Conn) []*cobra.Command {
	return []*cobra.Command{
		newGet(o), newPut(o), newDel(o), newScan(o), newDU(o), newCAS(o), newAdd(o), newTTL(o), newTxn(o), newWatch(o), newChanges(o),
	}
}
