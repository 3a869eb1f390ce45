// Package jobs is the job queue of docs/howto/queue.md. It is an example to copy, and no stable API.
package jobs

import (
	"context"
	"encoding/json"
	"errors"

	"github.com/shardd/shardd/client"
)

// MaxAttempts is how often a job may fail.
const MaxAttempts = 3

// Queue gives each job to one consumer at a time, oldest first. Any number of processes may use it, and it needs no clocks. Its rows are:
//
//	PREFIX ready/STAMP   a job that waits, or that a consumer has locked
//	PREFIX id/ID         the key of that row
//	PREFIX failed/ID     a job that has failed too often
type Queue struct {
	db     *client.DB
	prefix string
}

// Job is a piece of work. Its ID is unique among the jobs in the queue.
type Job struct {
	ID       string `json:"id"`
	Body     string `json:"body"`
	Failures int    `json:"failures"`
}

// New returns the queue whose keys start with prefix.
func New(db *client.DB, prefix string) *Queue { return &Queue{db, prefix} }

func (q *Queue) key(name string) []byte { return []byte(q.prefix + name) }

// Enqueue adds a job, unless the queue has one with its ID.
func (q *Queue) Enqueue(ctx context.Context, job Job) error {
	return q.db.Update(ctx, func(tx *client.Txn) error {
		if _, err := tx.Get(q.key("id/" + job.ID)); !errors.Is(err, client.ErrNotFound) {
			return err
		}
		return q.add(tx, job)
	})
}

func (q *Queue) add(tx *client.Txn, job Job) error {
	value, err := json.Marshal(job)
	return errors.Join(err, tx.PutStamped(q.key("ready/"), value), tx.IndexStamped(q.key("id/"+job.ID)))
}

// Work runs the oldest job that no other consumer has, or returns client.ErrNotFound. A job that fails goes to the end of the queue.
//
// What handle writes to tx commits even if it fails, so it should write only after its work has succeeded. Its other effects may be
// repeated, because a consumer that dies or loses its lock leaves the job to the next one. ctx must allow enough time for the job.
func (q *Queue) Work(ctx context.Context, handle func(*client.Txn, Job) error) error {
	return q.db.Update(ctx, func(tx *client.Txn) error {
		row, err := tx.LockFirst(q.db.Prefix(q.key("ready/")))
		if err != nil {
			return err
		}
		var job Job
		err = json.Unmarshal(row.Value, &job)
		err = errors.Join(err, tx.Delete(row.Key), tx.Delete(q.key("id/"+job.ID)))
		if err != nil || handle(tx, job) == nil {
			return err
		}
		job.Failures++
		if job.Failures < MaxAttempts {
			return q.add(tx, job)
		}
		return tx.Put(q.key("failed/"+job.ID), row.Value)
	})
}

// Cancel removes a job, or returns client.ErrNotFound. If a consumer is working on it, Cancel waits for the end of that attempt.
func (q *Queue) Cancel(ctx context.Context, id string) error {
	return q.db.Update(ctx, func(tx *client.Txn) error {
		index, err := tx.Get(q.key("id/" + id))
		if err != nil {
			return err
		}
		_, err = tx.Lock(index.Bytes)
		return errors.Join(err, tx.Delete(index.Bytes), tx.Delete(q.key("id/"+id)))
	})
}
