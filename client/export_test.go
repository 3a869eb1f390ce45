package client

import "github.com/shardd/shardd/internal/wire"

// Observe makes a client act as if one of its writes had got a version.
func (db *DB) Observe(s wire.Seen) { db.router.Observe(s) }
