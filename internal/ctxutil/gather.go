package ctxutil

import "sync"

// Gather calls f for all items at the same time, waits for the calls, and returns their results in the order of the items.
func Gather[T, R any](items []T, f func(T) R) []R {
	results := make([]R, len(items))
	var wg sync.WaitGroup
	for i, item := range items {
		wg.Go(func() { results[i] = f(item) })
	}
	wg.Wait()
	return results
}
