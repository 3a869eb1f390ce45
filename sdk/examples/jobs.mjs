// The job queue of docs/howto/queue.md. It shares its rows with the queues in Go and Python.

const MAX_ATTEMPTS = 3;

/** Gives each job to one consumer at a time, oldest first. */
export class Queue {
  #db;
  #prefix;

  constructor(db, prefix) {
    this.#db = db;
    this.#prefix = prefix;
  }

  #index(id) {
    return `${this.#prefix}id/${id}`;
  }

  #add(tx, job) {
    tx.putStamped(`${this.#prefix}ready/`, JSON.stringify(job));
    tx.indexStamped(this.#index(job.id));
  }

  /** Adds a job, unless the queue has one with its id. */
  enqueue(id, body) {
    return this.#db.update(async (tx) => {
      if (!(await tx.get(this.#index(id)))) this.#add(tx, { id, body, failures: 0 });
    });
  }

  /**
   * Runs the oldest job that no other consumer has, and reports whether there was one. If handle throws, the job is retried, but
   * its writes to tx still commit. So write only after the work has succeeded.
   */
  work(handle) {
    return this.#db.update(async (tx) => {
      const row = await tx.lockFirst(this.#db.prefix(`${this.#prefix}ready/`));
      if (!row) return false;
      const job = JSON.parse(row.value);
      tx.delete(row.key).delete(this.#index(job.id));
      try {
        await handle(tx, job);
      } catch {
        if (++job.failures < MAX_ATTEMPTS) this.#add(tx, job);
        else tx.put(`${this.#prefix}failed/${job.id}`, row.value);
      }
      return true;
    });
  }

  /** Removes a job, and reports whether the queue had it. It waits for a consumer that is working on it. */
  cancel(id) {
    return this.#db.update(async (tx) => {
      const key = await tx.get(this.#index(id));
      if (!key) return false;
      await tx.lock(key);
      tx.delete(key).delete(this.#index(id));
      return true;
    });
  }
}
