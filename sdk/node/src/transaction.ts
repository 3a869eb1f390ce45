import { Writes } from "./batch.js";
import { ConflictError, HistoryLostError, InvalidError } from "./errors.js";
import type { BatchStep } from "./gen/kv_pb.js";
import { type Kind, LONGEST_HOLD_MS, type Protect, TransactionReader } from "./locking.js";
import { kv, type Nodes } from "./nodes.js";
import { Overlay } from "./overlay.js";
import { MAX_KEYS, rowsIn, type Scan, SCAN_OPTIONS, toScan } from "./reads.js";
import { Keys, NO_BYTES, type Span, spanOf } from "./span.js";
import type { Committed, Count, Data, Limits, NoOptions, Row, ScanOptions } from "./values.js";
import { checkOptions, toRow } from "./values.js";

/** The number of conflicts after which an update makes other writers wait. */
const CLAIM_AFTER = 2;

/**
 * Reads one consistent snapshot with its own writes on top, and buffers the writes until it commits. Reads may run
 * concurrently. A read that has failed, or that is still in flight, fails the commit.
 */
export class Transaction extends Writes implements Disposable {
  /** @internal */
  readonly reader: TransactionReader;
  /** @internal */
  failure: { error: unknown } | undefined;
  readonly #overlay = new Overlay();
  readonly #kind: Kind;
  /** The number of reads that somebody is waiting for. */
  #reading = 0;

  /** @internal */
  constructor(nodes: Nodes, span: Span, limits: Limits, kind: Kind) {
    super(span, "transaction");
    this.#kind = kind;
    this.reader = new TransactionReader(nodes, span, limits, kind);
  }

  #requireWritable(): void {
    if (!this.#kind.writable) throw new InvalidError("this transaction can only read: use update or begin");
  }

  /** @internal */
  protected override push(step: BatchStep): void {
    this.#requireWritable();
    super.push(step);
    this.#overlay.add(step);
  }

  /** @internal */
  begin(limits: Limits): Promise<bigint> {
    this.requireOpen();
    return this.reader.snapshot(limits);
  }

  /**
   * Returns the version of its snapshot. With the option at, another transaction reads the same state, also in another process
   * or language. Keep this one open until the other has begun.
   */
  readVersion(): Promise<bigint> {
    return this.#read(() => this.begin(this.reader.limits));
  }

  async #read<T>(read: () => Promise<T>): Promise<T> {
    this.#reading++;
    try {
      return await read();
    } catch (error) {
      this.failure ??= { error };
      throw error;
    } finally {
      this.#reading--;
    }
  }

  /** Returns the value of a key, or undefined if it is absent. */
  async get(key: Data, options?: NoOptions): Promise<Buffer | undefined> {
    return (await this.#get("get", [key], options))[0]?.value;
  }

  /** Returns the row of a key, or undefined if it is absent. */
  async getRow(key: Data, options?: NoOptions): Promise<Row | undefined> {
    return (await this.#get("get", [key], options))[0];
  }

  /** Returns the rows of the keys in the same order, with undefined for each absent key. */
  async getRows(keys: Iterable<Data>, options?: NoOptions): Promise<(Row | undefined)[]> {
    return await this.#get("multi-get", keys, options);
  }

  #get(operation: "get" | "multi-get", keys: Iterable<Data>, options: NoOptions | undefined): Promise<(Row | undefined)[]> {
    checkOptions(options, []);
    const wanted = this.span.keys(keys);
    const overlay = this.#overlay.of(wanted); // writes during the read must not show in its result
    const asked = wanted.filter((key) => !overlay.hides(key));
    const get = async (limits: Limits) => {
      await this.begin(limits);
      const stored = await this.reader.get(asked, limits);
      let next = 0;
      return wanted.map((key) => overlay.row(key, key === asked[next] ? stored[next++] : undefined));
    };
    return this.#read(() => this.reader.nodes.hook.around(operation, this.reader.limits, get));
  }

  /** Returns the number and size of the rows that scan would return. The transaction depends on them as after a scan. */
  async count(...args: [] | [keys: Keys, options?: NoOptions]): Promise<Count> {
    checkOptions(args[1], []);
    const span = args.length === 0 ? this.span : this.span.require(spanOf(args[0]));
    const overlay = this.#overlay.of(this.#overlay.keys(span));
    return await this.#read(() => this.reader.nodes.hook.around("count", this.reader.limits, (limits) => this.#count(span, overlay, limits)));
  }

  /** Counts the stored rows that are not cleared, and then corrects that for each key that the transaction has written. */
  async #count(span: Span, overlay: Overlay, limits: Limits): Promise<Count> {
    await this.begin(limits);
    const count = { rows: 0, bytes: 0 };
    for (const part of overlay.kept(span)) {
      const stored = await this.reader.count(part, limits);
      count.rows += stored.rows;
      count.bytes += stored.bytes;
    }
    const add = (sign: number, row: Row | undefined) => {
      if (!row) return;
      count.rows += sign;
      count.bytes += sign * (row.key.length + row.value.length);
    };
    for (const own = overlay.keys(span); own.length > 0; ) {
      const written = own.splice(0, MAX_KEYS);
      const asked = written.filter((key) => !overlay.isCleared(key));
      const stored = await this.reader.get(asked, limits, false); // the count covers them
      let next = 0;
      for (const key of written) {
        const row = key === asked[next] ? stored[next++] : undefined;
        add(-1, row);
        add(1, overlay.row(key, row));
      }
    }
    return count;
  }

  /**
   * Waits until no other transaction has locked the keys, locks them, and returns their present rows as getRows does. Other locks
   * and writes of the keys then wait until this transaction ends.
   *
   * It fails with ConflictError after the timeout, or if an earlier read has changed, so lock before you read. No order of calls
   * deadlocks, but a lock can be lost, which makes the commit conflict. One call may have 1,024 keys.
   */
  async lock(...keys: Data[]): Promise<(Row | undefined)[]> {
    return (await this.#lock("lock", keys)) ?? [];
  }

  /** Is lock without waiting. If any of the keys is taken, it locks none and returns undefined. */
  async tryLock(...keys: Data[]): Promise<(Row | undefined)[] | undefined> {
    return await this.#lock("try-lock", keys);
  }

  #lock(operation: "lock" | "try-lock", keys: Data[]): Promise<(Row | undefined)[] | undefined> {
    const wanted = this.span.keys(keys);
    const overlay = this.#overlay.of(wanted);
    return this.#locking(operation, async (limits) => {
      if (wanted.length === 0) return [];
      const response = await this.reader.lock({ keys: wanted, noWait: operation === "try-lock" }, limits);
      if (!response.granted) return undefined;
      const stored = [...rowsIn(response, wanted), ...(await this.reader.get(wanted.slice(response.answered), limits))];
      return wanted.map((key, i) => overlay.row(key, stored[i]));
    });
  }

  /**
   * Locks and returns the first row of a range that no transaction has locked, not even this one, or returns undefined. It never
   * waits for a lock, so many consumers can share a queue. The transaction depends only on that row.
   */
  async lockFirst(...keys: [] | [keys: Keys]): Promise<Row | undefined> {
    const span = keys.length === 0 ? this.span : this.span.require(spanOf(keys[0]));
    return await this.#locking("lock-first", async (limits) => {
      while (!span.empty) {
        const [stored] = (await this.reader.lock({ first: span.bounds() }, limits)).rows.map(toRow);
        const row = stored && this.#overlay.row(stored.key, stored);
        if (row ?? !stored) return row;
      }
      return undefined;
    });
  }

  #locking<T>(operation: "lock" | "try-lock" | "lock-first", lock: (limits: Limits) => Promise<T>): Promise<T> {
    this.#requireWritable();
    this.requireOpen();
    return this.#read(() => this.reader.nodes.hook.around(operation, this.reader.limits, lock));
  }

  /**
   * Iterates over a range, which is by default that of the transaction. It does not see writes made during the loop.
   * The transaction depends on each page of 1,000 rows that was fetched, so pass a limit if the loop stops early.
   */
  scan(...args: [options?: ScanOptions] | [keys: Keys, options?: ScanOptions]): AsyncGenerator<Row, void> {
    const [first, second] = args;
    const [span, options] = first instanceof Keys || args.length > 1 ? [spanOf(first as Keys), second] : [this.span, first];
    checkOptions(options, SCAN_OPTIONS);
    const scan = toScan(this.span.require(span), options);
    return this.reader.nodes.hook.aroundScan(this.reader.limits, (limits) => this.#scan(scan, limits));
  }

  async *#scan(scan: Scan, limits: Limits): AsyncGenerator<Row, void> {
    if (scan.limit === 0) return;
    const overlay = this.#overlay.of(this.#overlay.keys(scan.span));
    let count = 0;
    this.#reading++;
    try {
      await this.begin(limits);
      for await (const [key, stored] of this.#merge(scan, overlay, limits)) {
        const row = overlay.row(key, stored, scan.keysOnly);
        if (!row) continue;
        if (!stored) await this.reader.renewIfDue();
        this.#reading--;
        try {
          yield scan.keysOnly ? { ...row, value: NO_BYTES } : row;
        } finally {
          this.#reading++;
        }
        if (++count === scan.limit) return;
        this.requireOpen();
      }
    } catch (error) {
      this.failure ??= { error };
      throw error;
    } finally {
      this.#reading--;
    }
  }

  /** Yields each key that is stored or that the transaction has written, with its stored row. */
  async *#merge({ span, limit, reverse, keysOnly }: Scan, overlay: Overlay, limits: Limits): AsyncGenerator<[Buffer, Row?], void> {
    const [own, parts, direction] = [overlay.keys(span), overlay.kept(span), reverse ? -1 : 1];
    (reverse ? parts : own).reverse(); // the next own key is the last one
    limit += own.length; // each may hide a stored row
    keysOnly &&= own.length === 0; // a counter needs its stored value
    for (const part of parts) {
      for await (const row of this.reader.scan({ span: part, limit, reverse, keysOnly }, limits)) {
        for (let key = own.at(-1); key && direction * key.compare(row.key) <= 0; key = own.at(-1)) {
          own.pop();
          if (!key.equals(row.key)) yield [key];
        }
        yield [row.key, row];
      }
    }
    for (const key of own.reverse()) yield [key];
  }

  /**
   * Applies the writes, or fails with ConflictError if something that was read has changed. Without steps, it sends nothing.
   * A second call returns the result of the first, or throws its error. The function of update or read must not call it.
   */
  async commit(options?: NoOptions): Promise<Committed> {
    checkOptions(options, []);
    if (this.committed) return this.committed;
    if (this.#kind.managed) throw new InvalidError("update and read commit their transaction: return from the function instead");
    return this.once(() => this.reader.nodes.hook.around("commit", this.reader.limits, (limits) => this.finish(limits)));
  }

  /** @internal */
  async finish(limits: Limits): Promise<Committed> {
    this.requireOpen();
    this.ended = true;
    this.reader.end();
    try {
      if (this.failure) throw this.failure.error;
      if (this.#reading > 0 && this.#kind.writable) {
        // The writes that follow that read would be left out.
        throw new InvalidError("the transaction still has a read in flight: await each one, which forEach(async ...) does not");
      }
      const { nodes, readTokens } = this.reader;
      return await this.send(() => this.reader.commit((claim) => nodes.write(kv.commit, { readTokens, steps: this.steps, claim }, limits)));
    } finally {
      await this.reader.unlock();
    }
  }

  /** Ends the transaction, discards its writes and releases its locks. After commit, it does nothing. */
  rollback(): void {
    this.ended = true;
    this.reader.end();
    void this.reader.unlock();
  }

  [Symbol.dispose](): void {
    this.rollback();
  }
}

export type Run<T> = (tx: Transaction) => T | PromiseLike<T>;

/** @internal */
export async function update<T>(nodes: Nodes, span: Span, limits: Limits, run: Run<T>): Promise<T> {
  const deadline = performance.now() + limits.timeoutMs;
  let earlier: Uint8Array = NO_BYTES;
  let lost: Protect | undefined;
  for (let conflicts = 0, tookMs = 0, keysChange = false, register = false; ; ) {
    const tx = new Transaction(nodes, span, limits, { writable: true, managed: true, register });
    const { reader } = tx;
    const [began, claims] = [performance.now(), conflicts >= CLAIM_AFTER];
    let finishing = false;
    try {
      reader.earlier = earlier;
      if (claims) await reader.claim(lost, keysChange, Math.ceil(Math.min(LONGEST_HOLD_MS, 1000 + 2 * tookMs)), deadline);
      const result = await run(tx);
      tookMs = Math.max(0, performance.now() - began - reader.waitedMs);
      await new Promise<void>((resolve) => {
        process.nextTick(resolve); // so that a callback whose read has just returned gets to its writes
      });
      finishing = true;
      await tx.finish(limits);
      return result;
    } catch (error) {
      // If a read has failed so, whatever the function has made of that does not count.
      const cause = finishing ? error : tx.failure?.error;
      if (!(cause instanceof ConflictError || cause instanceof HistoryLostError) || performance.now() >= deadline) throw error;
      earlier = reader.earlier;
      if (cause instanceof HistoryLostError) {
        register = true; // the function may have blocked the event loop, and so the renewals
      } else {
        conflicts++;
        lost = keysOf(tx);
        keysChange ||= claims || reader.explicit;
      }
    } finally {
      tx.rollback();
      await reader.unlock();
    }
  }
}

/** Returns what the next run should lock before it begins. */
function keysOf({ reader, steps }: Transaction): Protect | undefined {
  if (reader.explicit) return undefined; // it may have skipped to a key that the next run will not want
  const writes = steps.filter(({ step }) => step.case !== "check"); // a claim on a lock would hold up its renewal
  return { readTokens: reader.readTokens, steps: writes };
}
