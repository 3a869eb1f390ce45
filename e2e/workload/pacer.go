package workload

import "context"

// Pacer decides when clients work. Each client calls it before each operation, with the name of its workload. It returns when
// the client is to go on, or when ctx ends.
type Pacer func(ctx context.Context, workload string)

// Names returns the names that a Pacer is called with.
func Names() []string {
	return []string{"registers", "transfers", "bank", "index", "lists", "long snapshots", "expiry", "single keys", "watches"}
}

// wait reports whether the client is to go on. A nil Pacer does not wait.
func (p Pacer) wait(ctx context.Context, workload string) bool {
	if p != nil {
		p(ctx, workload)
	}
	return ctx.Err() == nil
}
