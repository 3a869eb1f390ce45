// The values that calls take and return. Callers in JavaScript have no compiler, so every argument is checked at run time.

import { InvalidError } from "./errors.js";

/** A key or value. Text is stored as UTF-8. */
export type Data = string | Uint8Array;

/** A key with its value. */
export interface Row {
  key: Buffer;
  value: Buffer;
  /** Grows with each write of the key. */
  version: bigint;
  /** The end of the row's TTL, or undefined if it never expires. */
  expires: Date | undefined;
}

/** The version that a transaction sees on a row that it has written itself. */
export const UNCOMMITTED = 2n ** 64n - 1n;

/** The exact size of a range. */
export interface Count {
  rows: number;
  /** The size of their keys and values. */
  bytes: number;
}

/** The result of a batch or transaction. */
export interface Committed {
  /** The version of all rows that it wrote, or 0 if it had no steps. */
  version: bigint;
  /** If a batch consists of one add, max or min: the number that the key now holds. */
  number: bigint;
  /** The keys of its stamped puts, in the order of the calls. */
  stampedKeys: Buffer[];
}

/** The options of every call that is retried. */
export interface CallOptions {
  /** Ends the call with the signal's reason, or with an OutcomeUnknownError if a write was in flight. */
  signal?: AbortSignal | undefined;
  /** How long a request is retried. The default is that of connect. */
  timeoutMs?: number | undefined;
}

/** Chooses the replica that serves a read. By default it is the leader. */
export interface ReadOptions {
  /** Reads from the replica nearest to the client's node. The read still includes every acknowledged write. */
  atFollower?: boolean | undefined;
  /** Accepts rows that miss the writes of so many milliseconds, from any replica. Several rows need not be of one state. */
  staleMs?: number | undefined;
}

/** The name of a call. getRow is a get, and getRows a multi-get. */
export type Operation =
  | ("get" | "multi-get" | "scan" | "count" | "estimate" | "divide")
  | ("put" | "put-stamped" | "delete" | "delete-all" | "add" | "max" | "min" | "append" | "touch" | "batch" | "retry")
  | ("update" | "read" | "begin" | "commit" | "try-lock" | "lock-first")
  | ("lock" | "release");

/** What the hook onCall gets. */
export interface Call {
  readonly operation: Operation;
  /** The hook may set this W3C trace context. Nodes that trace then add their spans to that trace. */
  traceparent: string;
  tracestate: string;
}

/**
 * CallOptions that are checked and have their defaults, and what else goes with each request of a call.
 * @internal
 */
export interface Limits {
  timeoutMs: number;
  signal?: AbortSignal | undefined;
  lowPriority?: boolean | undefined;
  call?: Call;
}

export interface ScanOptions {
  /** Skips the keys up to and including this one, in the direction of the scan. */
  after?: Data | undefined;
  limit?: number | undefined;
  reverse?: boolean | undefined;
  keysOnly?: boolean | undefined;
}

/** The options of a method that has none. It still refuses those that a similar method takes. */
export type NoOptions = Record<string, never>;

/** Throws unless options is an object with only these names. */
export function checkOptions(options: unknown, names: readonly string[]): void {
  if (options === undefined) return;
  const prototype: unknown = typeof options === "object" && options !== null && Object.getPrototypeOf(options);
  if (prototype === false || (prototype !== null && Object.getPrototypeOf(prototype) !== null)) {
    throw new TypeError("options must be a plain object");
  }
  for (const name in options) {
    if (!names.includes(name)) throw new TypeError(`unknown option ${name}: this call takes ${names.join(", ") || "none"}`);
  }
}

/** Returns a copy, so the caller may reuse its buffer while a call is pending. */
export function toBytes(data: Data): Buffer {
  if (typeof data === "string") {
    if (!data.isWellFormed()) throw new TypeError("the text has a lone surrogate, which UTF-8 cannot encode");
    return Buffer.from(data);
  }
  if (data instanceof Uint8Array) return Buffer.from(data);
  throw new TypeError(`a key or value must be a string or Uint8Array, not ${typeof data}`);
}

export function toBuffer(bytes: Uint8Array): Buffer {
  return Buffer.isBuffer(bytes) ? bytes : Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
}

export function toInt64(number: bigint | number): bigint {
  if (typeof number !== "bigint" && !Number.isSafeInteger(number)) throw new TypeError("a number must be a bigint or a safe integer");
  if (!isInt64(BigInt(number))) throw new RangeError(`${number} does not fit into 64 bits`);
  return BigInt(number);
}

export function isInt64(number: bigint): boolean {
  return BigInt.asIntN(64, number) === number;
}

export function toVersion(version: bigint | undefined): bigint {
  if (typeof version !== "bigint") throw new TypeError(`a version must be a bigint, with 0n for an absent key, not ${typeof version}`);
  if (BigInt.asUintN(64, version) !== version) throw new RangeError(`${version} is not a version`);
  return version;
}

/** Rounds up, because 0 means no duration. */
export function toMillis(ms: number): number {
  if (typeof ms !== "number") throw new TypeError(`a duration must be a number of milliseconds, not ${typeof ms}`);
  if (!(ms > 0 && ms < Infinity)) throw new InvalidError(`a duration must be positive and finite, not ${ms}`);
  return Math.ceil(ms);
}

export function toFlag(flag: boolean | undefined): boolean {
  if (flag !== undefined && typeof flag !== "boolean") throw new TypeError(`a flag must be a boolean, not ${typeof flag}`);
  return flag ?? false;
}

export function toRow(row: { key: Uint8Array; value: Uint8Array; version: bigint; expiresUnixMs: bigint }): Row {
  const expires = row.expiresUnixMs ? new Date(Number(row.expiresUnixMs)) : undefined;
  return { key: toBuffer(row.key), value: toBuffer(row.value), version: row.version, expires };
}

export function toCommitted(response: { version: bigint; number?: bigint; stampedKeys?: Uint8Array[] }): Committed {
  return { version: response.version, number: response.number ?? 0n, stampedKeys: response.stampedKeys?.map(toBuffer) ?? [] };
}

/** Returns a key as it appears in messages. */
export function quote(key: Uint8Array): string {
  return JSON.stringify(toBuffer(key).toString("utf8", 0, 64));
}
