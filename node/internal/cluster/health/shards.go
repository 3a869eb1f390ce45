package health

import (
	"fmt"
	"strings"
	"time"

	"github.com/shardd/shardd/shard"
)

// Merges fails if a shard that this node leads has been frozen for longer than a merge should take. It names the worst shard.
func Merges(shards []shard.FrozenShard, limit time.Duration) Result {
	var worst *shard.FrozenShard
	n := 0
	for i := range shards {
		f := &shards[i]
		if !f.Leads || f.For <= limit {
			continue
		}
		n++
		if worst == nil || f.For > worst.For {
			worst = f
		}
	}
	if worst == nil {
		return Pass("ok")
	}
	id, more := worst.Request.Right, ""
	if n > 1 {
		more = fmt.Sprintf(" (and %d more)", n-1)
	}
	return Fail("%s takes no reads or writes: it has been frozen for %s, for a merge into %s%s; "+
		"`shardctl shards thaw %s` unfreezes it, or explains why it cannot",
		id, worst.For.Round(time.Second), worst.Request.Left, more, id)
}

// NameList counts names, and keeps the first few for a message.
type NameList struct {
	Count int
	first []string
}

// Add counts a name.
func (l *NameList) Add(name string) { l.addAlike(name, 1) }

// addAlike counts n things, of which name is one.
func (l *NameList) addAlike(name string, n int) {
	l.Count += n
	if len(l.first) < 5 {
		l.first = append(l.first, name)
	}
}

// String returns a list such as "s3 s5 and 7 more".
func (l *NameList) String() string {
	s := strings.Join(l.first, " ")
	if more := l.Count - len(l.first); more > 0 {
		s += fmt.Sprintf(" and %d more", more)
	}
	return s
}
