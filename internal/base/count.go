package base

import "fmt"

type number interface {
	int | int64 | uint32 | uint64
}

// Count returns a number with its noun for a message, such as "1 shard" or "2 shards".
func Count[N number](n N, noun string) string {
	return CountWith(n, noun, noun+"s")
}

// CountWith is Count for a phrase whose plural takes more than an s, such as "shard is" and "shards are".
func CountWith[N number](n N, singular, plural string) string {
	if n == 1 {
		return "1 " + singular
	}
	return fmt.Sprintf("%d %s", n, plural)
}
