package workload

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/examples/queue/jobs"
	"github.com/shardd/shardd/e2e/history"
)

// jobQueue runs the queue of the manual. Each attempt at a job counts itself in another shard. So at the end, every job must be in
// exactly one state, and have as many attempts as that state implies.
type jobQueue struct {
	round int

	mu struct {
		sync.Mutex
		jobs []*queuedJob // the index is the id
	}
}

// queuedJob is what the clients know of a job.
type queuedJob struct {
	failures           int // before it succeeds
	enqueued           history.Outcome
	cancels, mayCancel int // that were acknowledged, and that are ambiguous
}

var errJobFails = errors.New("the job fails")

func (q *jobQueue) prefix() string { return fmt.Sprintf("queue/%d/", q.round) }

func (q *jobQueue) attemptsKey(id string) []byte {
	return fmt.Appendf(nil, "00/queue/%d/%s", q.round, id)
}

func (q *jobQueue) workload() clientSet {
	return clientSet{
		name:     "index", // it shares that pace
		interval: 610 * time.Millisecond,
		clients:  []func(*txnClient){q.produce, q.consume, q.consume},
		work:     []string{"queue: enqueue", "queue: work"},
	}
}

func (q *jobQueue) produce(c *txnClient) {
	queue, job := jobs.New(c.db, q.prefix()), &queuedJob{failures: c.rnd.IntN(jobs.MaxAttempts + 1)}
	q.mu.Lock()
	id := len(q.mu.jobs)
	q.mu.jobs = append(q.mu.jobs, job)
	target := max(0, id-c.rnd.IntN(3))
	victim := q.mu.jobs[target]
	q.mu.Unlock()
	job.enqueued = c.write("queue: enqueue", func(ctx context.Context) error {
		_, err := c.resolve(queue.Enqueue(ctx, jobs.Job{ID: strconv.Itoa(id), Body: strconv.Itoa(job.failures)}))
		return err
	})
	if c.turn%3 != 0 {
		return
	}
	switch c.write("queue: cancel", func(ctx context.Context) error { return c.settle(queue.Cancel(ctx, strconv.Itoa(target))) }) {
	case history.Committed:
		victim.cancels++
	case history.Ambiguous:
		victim.mayCancel++
	}
}

func (q *jobQueue) consume(c *txnClient) {
	c.write("queue: work", func(ctx context.Context) error {
		return c.settle(jobs.New(c.db, q.prefix()).Work(ctx, func(tx *client.Txn, job jobs.Job) error {
			time.Sleep(c.upTo(300 * time.Millisecond))
			err := tx.Add(q.attemptsKey(job.ID), 1)
			if failures, _ := strconv.Atoi(job.Body); job.Failures < failures {
				return errJobFails
			}
			return err
		}))
	})
}

// settle is resolve for a transaction that may have found nothing to do.
func (c *txnClient) settle(err error) error {
	if errors.Is(err, client.ErrNotFound) {
		return errDeclined
	}
	_, err = c.resolve(err)
	return err
}

// judge compares the rows with what the clients know. They have all stopped.
func (q *jobQueue) judge(db *client.DB, tx *client.Txn) error {
	rows, waiting := map[string]string{}, map[string]jobs.Job{}
	for row, err := range tx.Scan(db.Prefix([]byte(q.prefix()))) {
		if err != nil {
			return err
		}
		rows[string(row.Key)] = string(row.Value)
	}
	for row, err := range tx.Scan(db.Prefix([]byte(q.prefix() + "ready/"))) {
		var job jobs.Job
		if err := errors.Join(err, json.Unmarshal(row.Value, &job)); err != nil {
			return err
		}
		if index := rows[q.prefix()+"id/"+job.ID]; index != string(row.Key) {
			return fmt.Errorf("queue: job %s is at %s, but its index has %q", job.ID, row.Key, index)
		}
		waiting[job.ID] = job
	}
	for i, job := range q.mu.jobs {
		id := strconv.Itoa(i)
		counts, err := balancesOf(tx, q.attemptsKey(id))
		if err != nil {
			return err
		}
		row, waits := waiting[id]
		attempts, needed := counts[0], min(job.failures+1, jobs.MaxAttempts)
		_, indexed := rows[q.prefix()+"id/"+id]
		_, failed := rows[q.prefix()+"failed/"+id]
		ok := indexed == waits && failed == (attempts == needed && job.failures >= jobs.MaxAttempts)
		switch {
		case job.enqueued == history.Aborted:
			ok = ok && !waits && attempts == 0 && job.cancels == 0
		case waits:
			ok = ok && attempts == row.Failures && attempts < needed && job.cancels == 0
		case job.cancels > 0:
			ok = ok && attempts < needed && job.cancels == 1
		default:
			neverCame := job.enqueued == history.Ambiguous && attempts == 0
			ok = ok && (attempts == needed || attempts < needed && (job.mayCancel > 0 || neverCame))
		}
		if !ok {
			return fmt.Errorf("queue: job %s is %+v, but has had %d attempts; waiting: %t, indexed: %t, failed: %t", id, *job, attempts, waits, indexed, failed)
		}
	}
	return nil
}
