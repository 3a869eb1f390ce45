package users

import (
	"sync/atomic"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/keyspace/budget"
)

// Sessions remembers when tokens were last used at this node, so that a token in use does not expire. Each member of etcd does the same
// for itself. A session only replaces the check of the expiry: every request still has to pass Table.Identify. Sessions is safe for
// concurrent use.
type Sessions struct {
	cache *budget.Cache[sessionID, *Session]
}

type sessionID struct{ keyspace, token string }

// Session belongs to a token that was genuine when the node first saw it.
type Session struct {
	User   string
	expiry atomic.Int64 // in Unix seconds
}

// NewSessions returns sessions that take at most so many bytes. Those that were not used for the longest time make room.
func NewSessions(bytes int) *Sessions { return &Sessions{budget.NewCache[sessionID, *Session](bytes)} }

// Resume notes the use of a token. It returns nil if the token has no session, or that has expired.
func (s *Sessions) Resume(keyspace, token string, now time.Time) *Session {
	session, ok := s.cache.Get(sessionID{keyspace, token})
	if !ok || now.Unix() >= session.expiry.Load() {
		return nil
	}
	session.expiry.Store(now.Add(TokenTTL).Unix())
	return session
}

// Begin verifies a token that has not expired, and returns its new session. It returns nil if the table does not accept the token.
func (s *Sessions) Begin(t *Table, in Scope, token string, now time.Time) *Session {
	u, err := t.userOf(in, &pb.KeyspaceCaller{Token: token})
	if err != nil {
		return nil
	}
	session := &Session{User: u.stored.Name}
	session.expiry.Store(now.Add(TokenTTL).Unix())
	s.cache.Put(sessionID{in.Name, token}, session, 2*len(token))
	return session
}
