package main

import (
	"bytes"
	"context"
	"errors"
	"log"

	"go.etcd.io/bbolt"

	"github.com/shardd/shardd/client"
)

const rowsBucket, feedBucket, cursorKey = "rows", "feed", "cursor"

// keepCopy follows a range until ctx ends. Readers of the store always see a state that the cluster has had.
func keepCopy(ctx context.Context, r *client.Range, store *bbolt.DB) error {
	var cursor string // empty at the first start
	if err := store.View(func(tx *bbolt.Tx) error {
		if feed := tx.Bucket([]byte(feedBucket)); feed != nil {
			cursor = string(feed.Get([]byte(cursorKey)))
		}
		return nil
	}); err != nil {
		return err
	}
	for {
		err := follow(ctx, r, store, cursor)
		if !errors.Is(err, client.ErrChangesLost) {
			return err
		}
		log.Printf("copying all rows again: %v", err)
		cursor = "" // the feed begins with a reset, which drops the old rows
	}
}

// follow commits the changes up to each mark together with its cursor. So after a crash the store has both or neither, and it
// passes through each state of the cluster once. The feed itself repeats some changes, which does not alter a copy.
func follow(ctx context.Context, r *client.Range, store *bbolt.DB, cursor string) error {
	var tx *bbolt.Tx // nil between a mark and the next change
	defer func() {
		if tx != nil {
			_ = tx.Rollback() // the feed sends those changes again
		}
	}()
	for change, err := range r.Changes(ctx, client.AfterCursor(cursor)) {
		if err == nil && tx == nil {
			tx, err = store.Begin(true)
		}
		if err == nil {
			err = apply(tx, change)
		}
		if err == nil && change.Kind == client.EventMark {
			err, tx = tx.Commit(), nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func apply(tx *bbolt.Tx, change client.Change) error {
	rows, err := tx.CreateBucketIfNotExists([]byte(rowsBucket))
	if err != nil {
		return err
	}
	switch change.Kind {
	case client.EventRow, client.EventPut:
		return rows.Put(change.Key, change.Value)
	case client.EventDelete:
		return rows.Delete(change.Key)
	case client.EventDeleteRange, client.EventReset:
		return deleteRange(rows, change.Key, change.End)
	case client.EventMark:
		feed, err := tx.CreateBucketIfNotExists([]byte(feedBucket))
		if err != nil {
			return err
		}
		return feed.Put([]byte(cursorKey), []byte(change.Cursor))
	case client.EventStalled: // it keeps trying
		log.Print(change.Err)
	}
	return nil
}

// deleteRange deletes the keys of [start, end). A nil end is the end of all keys.
func deleteRange(rows *bbolt.Bucket, start, end []byte) error {
	c := rows.Cursor()
	for key, _ := c.Seek(start); key != nil && (end == nil || bytes.Compare(key, end) < 0); key, _ = c.Seek(key) {
		if err := c.Delete(); err != nil {
			return err
		}
	}
	return nil
}
