package workload

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/shardd/shardd/client"
)

// In the unique index a user has at most one name, and a name at most one user:
//
//	index/name/NAME/USER    an entry, without a value
//	index/user/USER         NAME
//
// Two users who claim one name write no common key. Only the scan that has found the name free keeps them apart, so a
// phantom gives the name to both.
const (
	indexPrefix = "index/"
	namePrefix  = indexPrefix + "name/"
	userPrefix  = indexPrefix + "user/"
	indexNames  = 5
	indexUsers  = 6
)

func indexWorkload() clientSet {
	return clientSet{
		name:     "index",
		interval: 670 * time.Millisecond,
		clients:  []func(*txnClient){changeIndex, changeIndex, changeIndex, viewIndex},
		work:     []string{"index: view", "index: claim", "index: rename", "index: release", "index: delete range"},
	}
}

// indexBoundaries lie between users, between names, and among the entries of one name.
func indexBoundaries() (keys [][]byte) {
	for name := range indexNames {
		keys = append(keys, entryKey(fmt.Sprint(name), fmt.Sprint(indexUsers/2)), entryKey(fmt.Sprint(name+1), ""))
	}
	for user := 2; user < indexUsers; user += 2 {
		keys = append(keys, userKey(fmt.Sprint(user)))
	}
	return keys
}

func entryKey(name, user string) []byte { return []byte(namePrefix + name + "/" + user) }
func userKey(user string) []byte        { return []byte(userPrefix + user) }

// changeIndex chooses a change that a plain scan shows to be possible. The clients of one interval go for the same free name.
func changeIndex(c *txnClient) {
	taken, named := map[string]bool{}, map[string]bool{}
	if !c.read("index: plain scan", func(ctx context.Context) error {
		for row, err := range c.db.Prefix([]byte(userPrefix)).Scan(ctx) {
			if err != nil {
				return err
			}
			taken[string(row.Value)], named[string(row.Key[len(userPrefix):])] = true, true
		}
		return nil
	}) {
		return
	}
	free := 0
	for taken[fmt.Sprint(free)] {
		free++
	}
	user := fmt.Sprint(c.rnd.IntN(indexUsers))
	set := func(op, name string) {
		c.updateOrBegin(op, func(tx *client.Txn) error { return setName(c.db, tx, user, named[user], name) })
	}
	switch {
	case free == indexNames || c.turn%8 == 0:
		from := c.rnd.IntN(indexNames - 1)
		c.updateOrBegin("index: delete range", func(tx *client.Txn) error { return releaseNames(c.db, tx, from, from+2) })
	case !named[user]:
		set("index: claim", fmt.Sprint(free))
	case c.rnd.IntN(3) == 0:
		set("index: release", "")
	default:
		set("index: rename", fmt.Sprint(free))
	}
}

// setName gives a user a name, or none. It declines if the name is taken, or if named is no longer true of the user.
func setName(db *client.DB, tx *client.Txn, user string, named bool, name string) error {
	old, err := tx.Get(userKey(user))
	switch {
	case err != nil && !errors.Is(err, client.ErrNotFound):
		return err
	case old.Exists() != named:
		return errDeclined
	case named:
		// A writer checks what it removes, or it could repair a broken index before an audit comes.
		entries := db.Prefix(entryKey(string(old.Bytes), ""))
		names, err := namesIn(tx, entries)
		if err != nil {
			return err
		}
		if names[user] == "" {
			return fmt.Errorf("user %s has the name %s, whose entries are %v", user, old.Bytes, names)
		}
		if err := tx.Delete(entryKey(names[user], user)); err != nil {
			return err
		}
	}
	if name == "" {
		return tx.Delete(userKey(user))
	}
	switch holders, err := namesIn(tx, db.Prefix(entryKey(name, ""))); {
	case err != nil:
		return err
	case len(holders) > 0:
		return errDeclined
	}
	return errors.Join(tx.Put(entryKey(name, user), nil), tx.Put(userKey(user), []byte(name)))
}

// releaseNames takes the names in [from, to) from their users. A phantom would leave a user without an entry.
func releaseNames(db *client.DB, tx *client.Txn, from, to int) error {
	entries, err := db.Range(entryKey(fmt.Sprint(from), ""), entryKey(fmt.Sprint(to), ""))
	if err != nil {
		return err
	}
	names, err := namesIn(tx, entries)
	for user := range names {
		err = errors.Join(err, tx.Delete(userKey(user)))
	}
	return errors.Join(err, tx.DeleteAll(entries))
}

// namesIn returns the names by user that a range of entries has. It fails if a name or a user comes twice.
func namesIn(r reader, entries *client.Range) (map[string]string, error) {
	names, last := map[string]string{}, ""
	for row, err := range r.Scan(entries, client.KeysOnly()) {
		if err != nil {
			return nil, err
		}
		name, user, _ := strings.Cut(string(row.Key[len(namePrefix):]), "/")
		if name == last || names[user] != "" {
			return nil, fmt.Errorf("the index is not unique: it has %q beside the names by user %v", row.Key, names)
		}
		names[user], last = name, name
	}
	return names, nil
}

func viewIndex(c *txnClient) {
	audit := func(tx *client.Txn) error { return auditIndex(c.db, tx) }
	if c.load.Versioned && c.turn%3 == 0 {
		c.readOnce("index: read", indexPrefix, audit)
	} else {
		c.view("index: view", audit)
	}
}

func auditIndex(db *client.DB, r reader) error {
	indexed, err := namesIn(r, db.Prefix([]byte(namePrefix)))
	if err != nil {
		return err
	}
	names := map[string]string{}
	for row, err := range r.Scan(db.Prefix([]byte(userPrefix))) {
		if err != nil {
			return err
		}
		names[string(row.Key[len(userPrefix):])] = string(row.Value)
	}
	if !maps.Equal(names, indexed) {
		return fmt.Errorf("the users have the names %v, the index says %v", names, indexed)
	}
	return nil
}
