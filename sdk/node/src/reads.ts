// Reads that take several responses.

import { InvalidError } from "./errors.js";
import type { MultiGetResponse } from "./gen/kv_pb.js";
import type { Protect } from "./locking.js";
import { kv, type Nodes } from "./nodes.js";
import { FIRST_LIMIT_MS } from "./retry.js";
import { NO_BYTES, Span } from "./span.js";
import { type Count, type Limits, type ReadOptions, type Row, type ScanOptions, toBytes, toFlag, toMillis, toRow } from "./values.js";

/** The most keys in one MultiGet. */
export const MAX_KEYS = 1024;
const PAGE_ROWS = 1000;
const RENEW_AFTER_MS = 250;
const RENEW_EVERY_MS = 2000;

export const SCAN_OPTIONS = ["after", "limit", "reverse", "keysOnly"];

export interface Scan {
  span: Span;
  limit: number;
  reverse: boolean;
  keysOnly: boolean;
}

export function toScan(span: Span, options: ScanOptions = {}): Scan {
  const { after, limit = Infinity } = options;
  const reverse = toFlag(options.reverse);
  if (!Number.isInteger(limit) && limit !== Infinity) throw new TypeError("the limit must be an integer");
  if (limit < 0) throw new InvalidError(`the limit is ${limit}, but must not be negative`);
  return { span: after === undefined ? span : span.after(toBytes(after), reverse), limit, reverse, keysOnly: toFlag(options.keysOnly) };
}

/** The fields of the message ReadOptions that are the same for all requests of a reader. */
export interface Mode {
  track?: boolean;
  latest?: boolean;
  atFollower?: boolean;
  maxStalenessMs?: number;
}

export function toMode({ atFollower, staleMs }: ReadOptions = {}, latest = false): Mode {
  if (staleMs === undefined) return { atFollower: toFlag(atFollower), latest };
  toMillis(staleMs);
  if (staleMs < 1) throw new InvalidError(`staleMs is ${staleMs}, but must be at least 1`);
  // It is rounded down, because it bounds the age of the rows.
  return { atFollower: toFlag(atFollower), maxStalenessMs: Math.min(Math.floor(staleMs), 2 ** 32 - 1) };
}

/** Returns the rows of the keys that a paged response covers. The response has those that exist, in the same order. */
export function rowsIn(response: Pick<MultiGetResponse, "rows" | "answered">, keys: Buffer[]): (Row | undefined)[] {
  let next = 0;
  return keys.slice(0, response.answered).map((key) => {
    const row = response.rows[next];
    if (!row || !key.equals(row.key)) return undefined;
    next++;
    return toRow(row);
  });
}

/** What the responses of all reads have. */
export interface Page {
  stateToken: Uint8Array;
  readToken: Uint8Array;
}

/**
 * Reads one consistent snapshot. Without begin, the first response chooses it.
 *
 * Most readers end within milliseconds, so the nodes need not register them at first. They keep the history of the last three seconds
 * anyway. A reader that lasts longer is renewed, which keeps it for a minute, and released when it ends.
 *
 * A timer renews an idle reader. But no timer runs while a loop does synchronous work on rows that have already arrived, even
 * with an await for each. So each read, and each row of a scan, also checks whether a renewal is due.
 */
export class Reader {
  readonly readTokens: Uint8Array[] = [];
  #token: Uint8Array = NO_BYTES;
  #timer: NodeJS.Timeout | undefined;
  #due = Infinity;
  #registered = false;
  protected ended = false;

  constructor(
    readonly nodes: Nodes,
    readonly limits: Limits,
    readonly mode: Mode,
  ) {}

  /** Whether all its rows must be of one state. */
  get consistent(): boolean {
    return !this.mode.latest && !this.mode.maxStalenessMs;
  }

  /**
   * Fixes the snapshot, and returns its version.
   * @param register The nodes keep the snapshot from the start, and each read renews it.
   * @param version The version of another reader's snapshot.
   */
  async begin(span: Span, limits: Limits, register = false, version = 0n): Promise<bigint> {
    const request = { ...span.bounds(), callerRenews: !register, version, readTokens: this.readTokens };
    const response = await this.nodes.read(kv.begin, request, limits);
    this.#registered = register;
    this.#use(response.stateToken);
    if (this.ended) this.end();
    return response.version;
  }

  #use(token: Uint8Array): void {
    if (token.length === 0 || this.#token.length > 0) return;
    this.#token = Buffer.from(token); // a copy, or the token would keep the whole response in memory
    this.#renewAfter(RENEW_AFTER_MS);
  }

  #renewAfter(ms: number): void {
    clearTimeout(this.#timer);
    this.#due = performance.now() + ms;
    this.#timer = setTimeout(Reader.#wake, ms, new WeakRef(this)).unref();
  }

  /** The timer keeps neither the process nor an abandoned reader alive. */
  static readonly #wake = (weak: WeakRef<Reader>): void => {
    const reader = weak.deref();
    if (reader) void reader.#renew();
  };

  /** Returns a promise to wait for if a renewal is due. The wait lets the event loop send it. */
  renewIfDue(): Promise<void> | undefined {
    return performance.now() >= this.#due ? this.#renew() : undefined;
  }

  /** After an error, there is another renewal soon, or the reader finds out with its next read. */
  async #renew(): Promise<void> {
    const { signal } = this.limits;
    if (this.ended || this.nodes.interruption(signal)) return;
    this.#registered = true;
    this.#renewAfter(RENEW_EVERY_MS);
    await this.nodes.read(kv.begin, { stateToken: this.#token }, { timeoutMs: FIRST_LIMIT_MS, signal }).catch(() => undefined);
  }

  end(): void {
    this.ended = true;
    this.#release();
  }

  /** Ends the snapshot, so that begin can fix another. */
  protected dropSnapshot(): void {
    this.#release();
    this.#token = NO_BYTES;
    this.#due = Infinity;
  }

  #release(): void {
    clearTimeout(this.#timer);
    if (!this.#registered) return;
    this.#registered = false;
    const release = { stateToken: this.#token, release: true };
    this.nodes.read(kv.begin, release, { timeoutMs: FIRST_LIMIT_MS }).catch(() => undefined); // it expires otherwise
  }

  #options(track = this.mode.track) {
    return { ...this.mode, track: track ?? false, stateToken: this.#token, withExpiry: true };
  }

  protected note<P extends Page>(page: P): P {
    this.#use(page.stateToken);
    if (page.readToken.length > 0) this.readTokens.push(Buffer.from(page.readToken));
    return page;
  }

  /** Sends one request. The other arguments are for a transaction, which may first lock what is read. */
  protected async fetch<P extends Page>(_what: Protect, _limits: Limits, send: () => Promise<P>, further: boolean): Promise<P> {
    if (further) this.#requireToken();
    return this.note(await send());
  }

  /** Without a token, the node would read a further page from the present. */
  #requireToken(): void {
    if (this.#token.length > 0 || !this.consistent) return;
    throw new InvalidError("the nodes cannot read several pages in one state yet: finalize their upgrade, or scan with latest");
  }

  async get(keys: Buffer[], limits: Limits, track = this.mode.track): Promise<(Row | undefined)[]> {
    const rows: (Row | undefined)[] = [];
    const renewal = this.renewIfDue();
    if (renewal) await renewal;
    while (rows.length < keys.length) {
      const asked = keys.slice(rows.length, rows.length + MAX_KEYS);
      const send = () => this.nodes.read(kv.multiGet, { keys: asked, read: this.#options(track), paged: true }, limits);
      rows.push(...rowsIn(await this.fetch({ keys: asked }, limits, send, rows.length > 0), asked));
    }
    return rows;
  }

  async count(span: Span, limits: Limits): Promise<Count> {
    const count = { rows: 0, bytes: 0 };
    await this.renewIfDue();
    for (let first = true; !span.empty; first = false) {
      const scan = span.bounds();
      const page = await this.fetch({ scan }, limits, () => this.nodes.read(kv.count, { ...scan, read: this.#options() }, limits), !first);
      count.rows += Number(page.rows);
      count.bytes += Number(page.bytes);
      if (page.next.length === 0) break;
      span = new Span(Buffer.from(page.next), span.end);
    }
    return count;
  }

  async *scan({ span, limit, reverse, keysOnly }: Scan, limits: Limits): AsyncGenerator<Row, void> {
    for (let first = true; !span.empty && limit > 0; first = false) {
      const scan = { ...span.bounds(), limit: Math.min(limit, PAGE_ROWS), reverse, keysOnly };
      const page = await this.fetch({ scan }, limits, () => this.nodes.read(kv.scan, { ...scan, read: this.#options() }, limits), !first);
      limit -= page.rows.length;
      for (const row of page.rows) {
        const renewal = this.renewIfDue();
        if (renewal) await renewal;
        limits.signal?.throwIfAborted();
        yield toRow(row);
      }
      if (page.next.length === 0) return;
      const next = Buffer.from(page.next);
      span = reverse ? new Span(span.start, next) : new Span(next, span.end);
    }
  }
}
