import { Writes } from "./batch.js";
import { ConflictError, HistoryLostError, InvalidError } from "./errors.js";
import type { BatchStep } from "./gen/kv_pb.js";
import { kv, type Nodes } from "./nodes.js";
import { Overlay } from "./overlay.js";
import { MAX_KEYS, Reader, type Scan, SCAN_OPTIONS, toScan } from "./reads.js";
import { FIRST_LIMIT_MS } from "./retry.js";
import { sleep } from "./signals.js";
import { Keys, NO_BYTES, type Span, spanOf } from "./span.js";
import { checkOptions, type Committed, type Count, type Data, type Limits, type NoOptions, type Row, type ScanOptions } from "./values.js";

/** The number of conflicts after which an update makes other writers wait. */
const CLAIM_AFTER = 2;

/** @internal */
export interface Kind {
  writable: boolean;
  /** It belongs to update or read, which end it. */
  managed: boolean;
  /** See Reader.begin. */
  register?: boolean;
  version?: bigint | undefined;
}

/**
 * Reads one consistent snapshot with its own writes on top, and buffers the writes until it commits. Reads may run
 * concurrently. A read that has failed, or that is still in flight, fails the commit.
 */
export class Transaction extends Writes implements Disposable {
  /** @internal */
  readonly reader: Reader;
  /** @internal */
  failure: { error: unknown } | undefined;
  /** @internal */
  claim: Uint8Array = NO_BYTES;
  readonly #overlay = new Overlay();
  readonly #kind: Kind;
  #begun: Promise<bigint> | undefined;
  /** The number of reads that somebody is waiting for. */
  #reading = 0;

  /** @internal */
  constructor(nodes: Nodes, span: Span, limits: Limits, kind: Kind) {
    super(span, "transaction");
    this.#kind = kind;
    this.reader = new Reader(nodes, limits, { track: kind.writable });
  }

  /** @internal */
  protected override push(step: BatchStep): void {
    if (!this.#kind.writable) throw new InvalidError("this transaction can only read: use update or begin");
    super.push(step);
    this.#overlay.add(step);
  }

  /** @internal */
  begin(limits: Limits): Promise<bigint> {
    this.requireOpen();
    return (this.#begun ??= this.reader.begin(this.span, limits, this.#kind.register, this.#kind.version));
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
        const row = overlay.row(key, stored);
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
    this.rollback();
    if (this.failure) throw this.failure.error;
    if (this.#reading > 0 && this.#kind.writable) {
      // The writes that follow that read would be left out.
      throw new InvalidError("the transaction still has a read in flight: await each one, which forEach(async ...) does not");
    }
    const { nodes, readTokens } = this.reader;
    return this.send(() => {
      const { steps, claim } = this;
      this.claim = NO_BYTES; // the commit releases it
      return nodes.write(kv.commit, { readTokens, steps, claim }, limits);
    });
  }

  /** Ends the transaction, and discards its writes. After commit, it does nothing. */
  rollback(): void {
    this.ended = true;
    this.reader.end();
  }

  [Symbol.dispose](): void {
    this.rollback();
  }
}

export type Run<T> = (tx: Transaction) => T | PromiseLike<T>;

interface Claim {
  readTokens: Uint8Array[];
  steps: BatchStep[];
  holdMs: number;
}

/** @internal */
export async function update<T>(nodes: Nodes, span: Span, limits: Limits, run: Run<T>): Promise<T> {
  const deadline = performance.now() + limits.timeoutMs;
  let claim: Claim | undefined;
  for (let conflicts = 0, register = false; ; ) {
    const tx = new Transaction(nodes, span, limits, { writable: true, managed: true, register });
    try {
      if (claim) tx.claim = (await nodes.read(kv.claim, claim, limits)).claim;
      const began = performance.now();
      const result = await (claim ? runClaimed(tx, claim, deadline, run) : run(tx));
      const took = performance.now() - began;
      await new Promise<void>((resolve) => {
        process.nextTick(resolve); // so that a callback whose read has just returned gets to its writes
      });
      try {
        await tx.finish(limits);
        return result;
      } catch (error) {
        if (!(error instanceof ConflictError) || performance.now() >= deadline) throw error;
        if (++conflicts >= CLAIM_AFTER) claim = claimOf(tx, took);
      }
    } catch (error) {
      // A read has lost its snapshot, so whatever the function has made of that does not count.
      if (!(tx.failure?.error instanceof HistoryLostError) || performance.now() >= deadline) throw error;
      register = true; // the function may have blocked the event loop, and so the renewals
    } finally {
      tx.rollback();
      if (tx.claim.length > 0) {
        await nodes.read(kv.commit, { claim: tx.claim }, { timeoutMs: FIRST_LIMIT_MS }, true).catch(() => undefined); // it runs out anyway
      }
    }
  }
}

function claimOf(tx: Transaction, tookMs: number): Claim {
  const steps = tx.steps.filter(({ step }) => step.case !== "check"); // a claim on a lock would hold up its renewal
  return { readTokens: tx.reader.readTokens, steps, holdMs: Math.ceil(Math.min(5000, 1000 + 2 * tookMs)) };
}

/** Runs the function, and renews its claim meanwhile. */
async function runClaimed<T>(tx: Transaction, claim: Claim, deadline: number, run: Run<T>): Promise<T> {
  const { nodes } = tx.reader;
  const stop = new AbortController();
  async function renew() {
    while ((await sleep(claim.holdMs / 2, stop.signal, nodes.closed)) && performance.now() < deadline) {
      tx.claim = (await nodes.read(kv.claim, { ...claim, claim: tx.claim }, { timeoutMs: FIRST_LIMIT_MS })).claim;
    }
  }
  const renewing = renew().catch(() => undefined); // without the claim, the transaction may need another run
  try {
    return await run(tx);
  } finally {
    stop.abort();
    await renewing;
  }
}
