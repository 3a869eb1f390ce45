package quota

import (
	"fmt"
	"maps"
	"math"
	"time"
)

// Several callers may use one account, such as the users of a keyspace who share a certificate. Each is then a member of the account,
// and may use three times what the account has left. The limits of the account still bound all members together.

// memberIdle is the time after which the requests of a member no longer count.
const memberIdle = 10 * time.Second

type member struct {
	calls, bytes int64
	// recent counts the member's requests up to the time at. It decays with a time constant of a second, so it approaches their rate.
	recent float64
	at     time.Duration
}

func (a *Account) memberLocked(name string, now time.Duration) *member {
	m := a.members[name]
	if m != nil {
		return m
	}
	if a.members == nil {
		a.members = map[string]*member{}
	}
	if len(a.members) >= a.dropIdleAt {
		maps.DeleteFunc(a.members, func(_ string, m *member) bool { return m.calls == 0 && now-m.at > memberIdle })
		a.dropIdleAt = 2 * len(a.members)
	}
	m = &member{at: now}
	a.members[name] = m
	return m
}

// Assign charges a member for a call that the account has counted already, until done is called. If the member is above its share, the
// request is given back to the account's rate, so that the retries of one member take nothing from the others.
func (a *Account) Assign(name string, bytes int64) (done func(), r *Refusal) {
	a.all.mu.Lock()
	defer a.all.mu.Unlock()
	now := a.all.cfg.Clock.Boot()
	m, limits := a.memberLocked(name, now), a.limits.Load()
	switch {
	case m.calls > 0 && m.calls/3 >= limits[Streams]-a.open[Streams]:
		r = a.Refusal(Streams)
	case m.bytes > 0 && (m.bytes+bytes)/3 > a.Room():
		r = a.Refusal(Bytes)
	case !a.assignRequestLocked(m, now):
		r = a.Refusal(Requests)
	}
	if r != nil {
		a.refund()
		r.Remedy = fmt.Sprintf("%s has used its share of that limit; %s", name, r.Remedy)
		return nil, r
	}
	m.calls, m.bytes = m.calls+1, m.bytes+bytes
	return func() {
		a.all.mu.Lock()
		defer a.all.mu.Unlock()
		m.calls, m.bytes = m.calls-1, m.bytes-bytes
	}, nil
}

// RequestAs is Request for one request of a member, or of the account itself if name is empty.
func (a *Account) RequestAs(name string) (allowed bool, pause time.Duration) {
	n, pause := a.Request(1)
	if n == 0 || name == "" {
		return n > 0, pause
	}
	a.all.mu.Lock()
	defer a.all.mu.Unlock()
	now := a.all.cfg.Clock.Boot()
	if a.assignRequestLocked(a.memberLocked(name, now), now) {
		return true, 0
	}
	return false, max(a.refund(), time.Millisecond)
}

// assignRequestLocked charges a member for a request that the account has counted, unless the member is above its share. A member that
// is alone gets the whole rate, but leaves a third of the burst unused. Slower members take their requests from there.
func (a *Account) assignRequestLocked(m *member, now time.Duration) bool {
	limit := a.limits.Load()[Requests]
	if limit == None {
		return true
	}
	m.recent, m.at = m.recent*math.Exp((m.at-now).Seconds()), now
	left := 1 + a.rate.left(limit)
	if m.recent > 3*left {
		return false
	}
	m.recent++
	return true
}

// refund gives one request back, and returns the time that a request takes of the rate.
func (a *Account) refund() time.Duration {
	limit := a.limits.Load()[Requests]
	if limit != None {
		a.rate.charge(-1, limit)
	}
	a.requests.Add(math.MaxUint64) // subtracts one
	return time.Second / time.Duration(max(limit, 1))
}
