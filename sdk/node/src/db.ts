// The client and its range handles.

import { fromBinary } from "@bufbuild/protobuf";
import { Batch, type DeleteAllOptions, type PutOptions, type TtlOptions } from "./batch.js";
import { isAddress } from "./endpoints.js";
import { InvalidError, type OutcomeUnknownError } from "./errors.js";
import type { OnCall } from "./hook.js";
import { Lock, type LockOptions } from "./lock.js";
import type { Kind } from "./locking.js";
import { CALL_OPTIONS, kv, Nodes } from "./nodes.js";
import { MAX_KEYS, type Mode, Reader, type Scan, SCAN_OPTIONS, toMode, toScan } from "./reads.js";
import { unsettled } from "./retry.js";
import { Keys, Span } from "./span.js";
import { changes, EagerWatch, type Event, follow, watch } from "./streams.js";
import { Tls } from "./tls.js";
import { type Run, Transaction, update } from "./transaction.js";
import type { CallOptions, Committed, Count, Data, Limits, Operation, ReadOptions, Row, ScanOptions } from "./values.js";
import { checkOptions, toBuffer, toBytes, toCommitted, toFlag, toMillis, toRow, toVersion } from "./values.js";

export interface BeginOptions {
  /** The readVersion of another transaction, which must still be open. This one reads the same state. undefined is an error. */
  at?: bigint;
}

export interface VersionOptions {
  /** The write fails with ConditionFailedError unless the key has this version, where 0n means absent. undefined is an error. */
  ifVersion?: bigint;
}

export interface WatchOptions {
  /** Skips the current rows. The watch delivers this client's later writes, and all that begin after its first mark. */
  now?: boolean | undefined;
  /** Like now, but also delivers earlier changes above this version. */
  version?: bigint | undefined;
  /** Resumes an earlier watch of the same range. */
  cursor?: string | undefined;
  /** If the nodes no longer have the next changes, delivers a reset and the current rows instead of a HistoryLostError. */
  resetIfLost?: boolean | undefined;
  signal?: AbortSignal | undefined;
}

export interface ChangesOptions {
  /** Starts at the last restore point up to this time, instead of with all rows. */
  since?: Date | undefined;
  /** Resumes an earlier feed of the same range. */
  cursor?: string | undefined;
  signal?: AbortSignal | undefined;
}

export interface ConnectOptions {
  /** How long a request is retried. The default is 10 s. */
  timeoutMs?: number | undefined;
  /** false makes the client use only the given endpoints. By default it also uses the other nodes that it can reach. */
  discover?: boolean | undefined;
  /** A hook for tracing and metrics. */
  onCall?: OnCall | undefined;
  /** The PEM file of the cluster's CA, which turns TLS on. Each new connection reads the files again. */
  caFile?: string | undefined;
  /** The PEM file of a client certificate. */
  certFile?: string | undefined;
  /** The PEM file of its private key. */
  keyFile?: string | undefined;
  /** The name to expect in the certificates of all nodes. By default it is the host of each endpoint. */
  serverName?: string | undefined;
  /** A token, or a function that returns the current one for each request. */
  token?: string | (() => string | Promise<string>) | undefined;
}

const MAX_PARTS = 256;
const READ_OPTIONS = ["atFollower", "staleMs", ...CALL_OPTIONS];
const BEGIN_OPTIONS = ["at", ...CALL_OPTIONS];
const TTL_OPTIONS = ["ttlMs", ...CALL_OPTIONS];
const PUT_OPTIONS = ["ifVersion", "keepTtl", ...TTL_OPTIONS];

/** Refuses undefined, because { ifVersion: row?.version } would otherwise drop the condition for an absent row. */
function versionIn(options: VersionOptions | undefined): bigint | undefined {
  return options && "ifVersion" in options ? toVersion(options.ifVersion) : undefined;
}

/** Refuses undefined too, because the transaction would then read the present. */
function stateIn(nodes: Nodes, options: BeginOptions | undefined): Pick<Kind, "version" | "register"> {
  if (!options || !("at" in options)) return { register: nodes.registrations.take() };
  const version = toVersion(options.at);
  if (version === 0n) throw new InvalidError("the version is 0: pass the readVersion of another transaction");
  return { version, register: true }; // the other transaction may end at once
}

/** A handle on the keys in [start, end). Its methods take full keys, and refuse those outside. Creating one does no I/O. */
export class Range extends Keys {
  /** @internal */
  protected readonly nodes: Nodes;
  readonly #lowPriority: boolean;

  /** @internal */
  constructor(nodes: Nodes, span: Span, lowPriority: boolean) {
    super(span);
    this.nodes = nodes;
    this.#lowPriority = lowPriority;
  }

  #limits(options: CallOptions | undefined, names = CALL_OPTIONS): Limits {
    return this.nodes.limits(options, names, this.#lowPriority);
  }

  #narrow(span: Span): Range {
    return new Range(this.nodes, this.span.require(span), this.#lowPriority);
  }

  /**
   * Returns the same keys for bulk loads and exports. Writes, scans and the initial rows of watches then yield to other work,
   * and may fail with OverloadedError. Gets and locks are not affected.
   */
  lowPriority(): Range {
    return new Range(this.nodes, this.span, true);
  }

  /** Returns the keys that start with the prefix, which must be within this range. */
  prefix(prefix: Data): Range {
    return this.#narrow(Span.ofPrefix(toBytes(prefix)));
  }

  /** Returns the keys in [start, end), which must be within this range. null keeps the bound of this range. */
  range(start: Data | null, end: Data | null): Range {
    const from = start === null ? this.start : toBytes(start);
    const open = start === null || from.length === 0 || end === null;
    return this.#narrow(new Span(from, end === null ? this.end : toBytes(end), open));
  }

  /** Returns the range of one key, for example to watch it. */
  key(key: Data): Range {
    return new Range(this.nodes, Span.ofKey(this.span.key(key)), this.#lowPriority);
  }

  /** Returns the value of a key, or undefined if it is absent. */
  async get(key: Data, options?: ReadOptions & CallOptions): Promise<Buffer | undefined> {
    const { value, version } = await this.#get(this.span.key(key), options, false);
    return version ? toBuffer(value) : undefined;
  }

  /** Returns the value of a key with its version and expiry, or undefined if it is absent. */
  async getRow(key: Data, options?: ReadOptions & CallOptions): Promise<Row | undefined> {
    const wanted = this.span.key(key);
    const response = await this.#get(wanted, options, true);
    return response.version ? toRow({ ...response, key: wanted }) : undefined;
  }

  #get(key: Buffer, options: (ReadOptions & CallOptions) | undefined, withExpiry: boolean) {
    const limits = this.#limits(options, READ_OPTIONS);
    const plain = !withExpiry && options?.atFollower === undefined && options?.staleMs === undefined;
    const read = plain ? undefined : { ...toMode(options), withExpiry };
    return this.nodes.hook.around("get", limits, (traced) => this.nodes.get(key, read, traced));
  }

  /** Returns the rows of the keys in one consistent snapshot, in the same order, with undefined for each absent key. */
  async getRows(keys: Iterable<Data>, options?: ReadOptions & CallOptions): Promise<(Row | undefined)[]> {
    const reader = new Reader(this.nodes, this.#limits(options, READ_OPTIONS), toMode(options));
    const wanted = this.span.keys(keys);
    return await this.nodes.hook.around("multi-get", reader.limits, async (limits) => {
      try {
        // The token of a response covers only the keys of its request.
        if (wanted.length > MAX_KEYS && reader.consistent) await reader.begin(this.span, limits);
        return await reader.get(wanted, limits);
      } finally {
        reader.end();
      }
    });
  }

  /**
   * Iterates over the rows of one consistent snapshot, in key order. The timeout applies to each page. With latest, each row
   * is as the scan finds it, and the nodes keep no snapshot, which suits a scan of hours.
   */
  scan(options?: ScanOptions & ReadOptions & CallOptions & { latest?: boolean | undefined }): AsyncGenerator<Row, void> {
    const limits = this.#limits(options, [...SCAN_OPTIONS, "latest", ...READ_OPTIONS]);
    const [mode, scan] = [toMode(options, toFlag(options?.latest)), toScan(this.span, options)];
    return this.nodes.hook.aroundScan(limits, (traced) => scanAndEnd(this.nodes, traced, mode, scan));
  }

  /** Returns the number and size of the rows that scan would return. The nodes read all of them, but send only sums. */
  async count(options?: ReadOptions & CallOptions & { latest?: boolean | undefined }): Promise<Count> {
    const reader = new Reader(this.nodes, this.#limits(options, ["latest", ...READ_OPTIONS]), toMode(options, toFlag(options?.latest)));
    try {
      return await this.nodes.hook.around("count", reader.limits, (limits) => reader.count(this.span, limits));
    } finally {
      reader.end();
    }
  }

  /** Returns the approximate bytes of the keys and values. Its cost follows the number of shards, and not that of rows. */
  async estimate(options?: CallOptions): Promise<number> {
    return Number((await this.#estimate("estimate", 1, options)).bytes);
  }

  /**
   * Returns so many consecutive ranges that cover this one, and have about the same size. There are fewer if it has few rows.
   * To read them in one state, pass at to read.
   */
  async divide(parts: number, options?: CallOptions): Promise<Range[]> {
    if (!Number.isInteger(parts)) throw new TypeError("the number of parts must be an integer");
    if (parts < 1 || parts > MAX_PARTS) throw new InvalidError(`the number of parts is ${parts}, but must be 1 to ${MAX_PARTS}`);
    const keys = (await this.#estimate("divide", parts, options)).keys.map((key) => Buffer.from(key));
    const isOpen = (i: number) => this.span.open && (i === 0 || i === keys.length);
    return [this.start, ...keys].map((start, i) => this.#narrow(new Span(start, keys[i] ?? this.end, isOpen(i))));
  }

  #estimate(operation: Operation, parts: number, options: CallOptions | undefined): Promise<{ bytes: bigint; keys: Uint8Array[] }> {
    return this.nodes.hook.around(operation, this.#limits(options), async (limits) =>
      this.span.empty ? { bytes: 0n, keys: [] } : await this.nodes.read(kv.estimate, { ...this.span.bounds(), parts }, limits),
    );
  }

  /** Stores a value, and returns its version. With ifVersion and no ttlMs, the row keeps its expiry. */
  async put(key: Data, value: Data, options?: PutOptions & VersionOptions & CallOptions): Promise<bigint> {
    const limits = this.#limits(options, PUT_OPTIONS);
    const ifVersion = versionIn(options);
    const { ttlMs, keepTtl } = options ?? {};
    if (ttlMs === undefined && keepTtl === undefined) {
      const request = { key: this.span.key(key), value: toBytes(value), ifVersion };
      return (await this.nodes.hook.around("put", limits, (traced) => this.nodes.write(kv.put, request, traced))).version;
    }
    const batch = ifVersion === undefined ? this.batch() : this.batch().ifVersion(key, ifVersion);
    return (await this.#apply("put", limits, batch.put(key, value, { ttlMs, keepTtl }))).version;
  }

  /** Removes a key, which need not exist, and returns the version of the deletion. */
  async delete(key: Data, options?: VersionOptions & CallOptions): Promise<bigint> {
    const limits = this.#limits(options, ["ifVersion", ...CALL_OPTIONS]);
    const request = { key: this.span.key(key), ifVersion: versionIn(options) };
    return (await this.nodes.hook.around("delete", limits, (traced) => this.nodes.write(kv.delete, request, traced))).version;
  }

  /** Commits a batch as a call of another name. */
  #apply(operation: Operation, limits: Limits, batch: Batch): Promise<Committed> {
    return this.nodes.hook.around(operation, limits, (traced) => batch.apply(traced));
  }

  #step(operation: Operation, options: (TtlOptions & CallOptions) | undefined, add: (batch: Batch, ttl: TtlOptions) => unknown) {
    const limits = this.#limits(options, TTL_OPTIONS);
    const batch = this.batch();
    add(batch, { ttlMs: options?.ttlMs });
    return this.#apply(operation, limits, batch);
  }

  /** Stores a value under the prefix and a unique stamp that grows with the order of commits, and returns that key. */
  async putStamped(prefix: Data, value: Data, options?: TtlOptions & CallOptions): Promise<Buffer> {
    return (await this.#step("put-stamped", options, (batch, ttl) => batch.putStamped(prefix, value, ttl))).stampedKeys[0] as Buffer;
  }

  /** Atomically removes all keys of the range, in up to 1,024 shards, and returns the version. */
  async deleteAll(options?: DeleteAllOptions & CallOptions): Promise<bigint> {
    const limits = this.#limits(options, ["unbounded", ...CALL_OPTIONS]);
    return (await this.#apply("delete-all", limits, this.batch().deleteAll(this, { unbounded: options?.unbounded }))).version;
  }

  /** Adds to a 64-bit counter in decimal text, and returns the sum. */
  async add(key: Data, number: bigint | number, options?: TtlOptions & CallOptions): Promise<bigint> {
    return (await this.#step("add", options, (batch, ttl) => batch.add(key, number, ttl))).number;
  }

  /** Like add, but stores and returns the higher of the two numbers. */
  async max(key: Data, number: bigint | number, options?: TtlOptions & CallOptions): Promise<bigint> {
    return (await this.#step("max", options, (batch, ttl) => batch.max(key, number, ttl))).number;
  }

  /** Like add, but stores and returns the lower of the two numbers. */
  async min(key: Data, number: bigint | number, options?: TtlOptions & CallOptions): Promise<bigint> {
    return (await this.#step("min", options, (batch, ttl) => batch.min(key, number, ttl))).number;
  }

  /** Adds bytes to the end of a value, and returns the version. */
  async append(key: Data, suffix: Data, options?: TtlOptions & CallOptions): Promise<bigint> {
    return (await this.#step("append", options, (batch, ttl) => batch.append(key, suffix, ttl))).version;
  }

  /** Makes a row expire after so long, and returns its new version. It fails with ConditionFailedError if the row is absent. */
  async touch(key: Data, ttlMs: number, options?: CallOptions): Promise<bigint> {
    return (await this.#apply("touch", this.#limits(options), this.batch().touch(key, ttlMs))).version;
  }

  /** Returns an empty batch. Its commit takes the options. */
  batch(options?: Record<string, never>): Batch {
    checkOptions(options, []);
    return new Batch(this.nodes, this.span, this.#lowPriority);
  }

  /**
   * Runs a function in a transaction, commits it, and returns the function's result. If that throws, nothing is written.
   *
   * After a conflict the function runs again, so it must have no other side effects. After two conflicts, other writers wait
   * for it. The timeout applies to each request, and a conflict after the timeout fails with ConflictError.
   */
  async update<T>(run: Run<T>, options?: CallOptions): Promise<T> {
    return await this.nodes.hook.around("update", this.#limits(options), (limits) => update(this.nodes, this.span, limits, run));
  }

  /** Starts a transaction that is not retried. End it with commit or rollback. The options apply to each of its requests. */
  async begin(options?: BeginOptions & CallOptions): Promise<Transaction> {
    const limits = this.#limits(options, BEGIN_OPTIONS);
    const tx = new Transaction(this.nodes, this.span, limits, { writable: true, managed: false, ...stateIn(this.nodes, options) });
    await this.nodes.hook.around("begin", limits, (traced) => tx.begin(traced));
    return tx;
  }

  /** Runs a function once in a transaction that only reads. It may read any amount, never conflicts, and makes no writer wait. */
  async read<T>(run: Run<T>, options?: BeginOptions & CallOptions): Promise<T> {
    const limits = this.#limits(options, BEGIN_OPTIONS);
    const kind = { writable: false, managed: true, ...stateIn(this.nodes, options) };
    return await this.nodes.hook.around("read", limits, async (traced) => {
      using tx = new Transaction(this.nodes, this.span, traced, kind);
      await tx.begin(traced);
      const result = await run(tx);
      await tx.finish(traced); // it only reports a read that has failed
      return result;
    });
  }

  /** Iterates over the current rows and then each change, once and in order for each key, across failures of nodes. */
  watch(options: WatchOptions = {}): AsyncGenerator<Event, void> {
    const limits = this.#limits(options, ["now", "version", "cursor", "resetIfLost", "signal"]);
    const { version, cursor } = options;
    const [from, ...others] = [
      ...(toFlag(options.now) ? [{ case: "now", value: true } as const] : []),
      ...(version === undefined ? [] : [{ case: "version", value: toVersion(version) } as const]),
      ...(cursor === undefined ? [] : [{ case: "cursor", value: cursor } as const]),
    ];
    if (others.length > 0) throw new InvalidError("pass only one of now, version and cursor");
    const request = { ...this.span.bounds(), from, resetIfLost: toFlag(options.resetIfLost) };
    const dependsOnItsStart = from !== undefined && from.case !== "cursor";
    return dependsOnItsStart ? new EagerWatch(this.nodes, this.span, request, limits) : follow(this.nodes, watch, request, limits);
  }

  /** Iterates over a feed from the continuous backup, which can resume after days. */
  changes(options: ChangesOptions = {}): AsyncGenerator<Event, void> {
    const limits = this.#limits(options, ["since", "cursor", "signal"]);
    const { since, cursor } = options;
    const [from, ...others] = [
      ...(since === undefined ? [] : [{ case: "timeUnixMs", value: BigInt(since.getTime()) } as const]),
      ...(cursor === undefined ? [] : [{ case: "cursor", value: cursor } as const]),
    ];
    if (others.length > 0) throw new InvalidError("pass either since or cursor");
    return follow(this.nodes, changes, { ...this.span.bounds(), from }, limits);
  }

  /** Acquires the lock under a key. */
  async lock(key: Data, options: LockOptions = {}): Promise<Lock> {
    const limits = this.nodes.limits(options, ["ttlMs", "holder", "waitMs", "signal"], false);
    const { waitMs = Infinity } = options;
    if (waitMs !== 0 && waitMs !== Infinity) toMillis(waitMs);
    const lock = new Lock(this.nodes, this.span.key(key), options);
    return await this.nodes.hook.around("lock", limits, (traced) => lock.acquire(waitMs, traced));
  }
}

async function* scanAndEnd(nodes: Nodes, limits: Limits, mode: Mode, scan: Scan): AsyncGenerator<Row, void> {
  const reader = new Reader(nodes, limits, mode);
  try {
    yield* reader.scan(scan, limits);
  } finally {
    reader.end();
  }
}

/** A client, and the range of all keys. Share one in a process. */
export class DB extends Range implements Disposable {
  /**
   * Sends a write with an unknown outcome again, and returns its result or throws its error. It has at most one effect.
   * That is possible for eight minutes after the first attempt. Later, the outcome stays unknown.
   */
  async retry(error: OutcomeUnknownError, options?: CallOptions): Promise<Committed> {
    const write = unsettled.get(error);
    if (!write) throw new TypeError("pass the OutcomeUnknownError of a write");
    const limits = this.nodes.limits(options, CALL_OPTIONS, write.lowPriority ?? false);
    const response = await this.nodes.hook.around("retry", limits, (traced) => this.nodes.repeat(write, traced));
    return toCommitted(fromBinary(write.method.output as typeof kv.batch.output, response));
  }

  /** Interrupts all calls, and closes the connections. Locks that are still held expire. An idle client lets the process exit. */
  close(): void {
    this.nodes.close();
  }

  [Symbol.dispose](): void {
    this.close();
  }
}

/**
 * Returns a client, which connects with its first call.
 * @param endpoints The HOST:PORT of some nodes, as an array or separated by commas. A name may have several addresses.
 */
export function connect(endpoints: string | readonly string[] = "127.0.0.1:7400", options: ConnectOptions = {}): DB {
  checkOptions(options, ["timeoutMs", "discover", "onCall", "caFile", "certFile", "keyFile", "serverName", "token"]);
  const { timeoutMs = 10_000, discover = true, onCall, caFile, certFile, keyFile, serverName, token } = options;
  const addresses = (typeof endpoints === "string" ? endpoints.split(",") : endpoints).map((address) => address.trim());
  if (addresses.length === 0 || !addresses.every(isAddress)) {
    throw new InvalidError(`the endpoints are ${JSON.stringify(endpoints)}, but each must be HOST:PORT`);
  }
  if ((certFile === undefined) !== (keyFile === undefined)) throw new InvalidError("pass both certFile and keyFile, or neither");
  if (caFile === undefined && (certFile ?? serverName ?? token) !== undefined) {
    throw new InvalidError("certFile, serverName and token need TLS: pass caFile");
  }
  if (onCall !== undefined && typeof onCall !== "function") throw new TypeError("onCall must be a function");
  const nodes = new Nodes(addresses, {
    timeoutMs: toMillis(timeoutMs),
    discover: toFlag(discover),
    tls: caFile === undefined ? undefined : new Tls({ caFile, certFile, keyFile }, serverName),
    token,
    onCall,
  });
  return new DB(nodes, Span.ALL, false);
}
