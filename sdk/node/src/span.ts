import { InvalidError } from "./errors.js";
import { type Data, quote, toBuffer, toBytes } from "./values.js";

const MAX_KEY_SIZE = 4096;
export const NO_BYTES: Buffer = Buffer.alloc(0);

/** The keys in [start, end). An end of null is the end of the key space. */
export class Span {
  static readonly ALL = new Span(NO_BYTES, null);

  /** @param open The caller has left out a bound, which may have been a mistake. */
  constructor(
    readonly start: Buffer,
    readonly end: Buffer | null,
    readonly open = false,
  ) {}

  /** Is the inverse of bounds. */
  static ofBounds({ start, end }: { start: Uint8Array; end: Uint8Array }): Span {
    return new Span(toBuffer(start), end.length > 0 ? toBuffer(end) : null);
  }

  static ofPrefix(prefix: Buffer): Span {
    const last = prefix.findLastIndex((byte) => byte !== 0xff);
    if (last < 0) return new Span(prefix, null);
    return new Span(prefix, Buffer.concat([prefix.subarray(0, last), Buffer.of(prefix.readUInt8(last) + 1)]));
  }

  static ofKey(key: Buffer): Span {
    // A bound may be no longer than a key.
    return key.length < MAX_KEY_SIZE ? new Span(key, Buffer.concat([key, Buffer.of(0)])) : Span.ofPrefix(key);
  }

  get empty(): boolean {
    return this.end !== null && this.start.compare(this.end) >= 0;
  }

  get unbounded(): boolean {
    return this.start.length === 0 && this.end === null;
  }

  has(key: Buffer): boolean {
    return this.unbounded || (this.start.compare(key) <= 0 && (this.end === null || key.compare(this.end) < 0));
  }

  /** Returns the keys that are also in [start, end). */
  narrow({ start = NO_BYTES, end = null }: { start?: Buffer; end?: Buffer | null }): Span {
    const endsFirst = end === null || (this.end !== null && this.end.compare(end) < 0);
    return new Span(this.start.compare(start) > 0 ? this.start : start, endsFirst ? this.end : end);
  }

  /** Returns the keys from a bound on, where null is the end of the key space. */
  from(start: Buffer | null): Span {
    return this.narrow(start === null ? { end: NO_BYTES } : { start });
  }

  /** Returns the keys that a scan reaches after key. */
  after(key: Buffer, reverse: boolean): Span {
    return reverse ? this.narrow({ end: key }) : this.from(Span.ofKey(key).end);
  }

  /** Encodes a key, and refuses one outside the span. */
  key(data: Data): Buffer {
    const key = toBytes(data);
    if (!this.has(key)) throw new InvalidError(`the key ${quote(key)} is outside the range ${this.toString()}`);
    return key;
  }

  keys(all: Iterable<Data>): Buffer[] {
    if (typeof all === "string" || all instanceof Uint8Array) throw new TypeError("pass an array of keys, not one key");
    return [...all].map((key) => this.key(key));
  }

  /** Returns inner, or refuses it if it reaches outside the span. */
  require(inner: Span): Span {
    const endsWithin = this.end === null || (inner.end !== null && inner.end.compare(this.end) <= 0);
    if (inner.empty || (this.has(inner.start) && endsWithin)) return inner;
    throw new InvalidError(`the range ${inner.toString()} is outside the range ${this.toString()}`);
  }

  /** Returns the fields of a request. It refuses an empty span, because a node takes an empty end for no end. */
  bounds(): { start: Buffer; end: Buffer } {
    if (this.empty) throw new InvalidError(`the range ${this.toString()} has no keys`);
    return { start: this.start, end: this.end ?? NO_BYTES };
  }

  toString(): string {
    return `[${quote(this.start)}, ${this.end === null ? "end" : quote(this.end)})`;
  }
}

/** The bounds of a range handle. */
export abstract class Keys {
  /** @internal */
  readonly span: Span;

  /** @internal */
  constructor(span: Span) {
    this.span = span;
  }

  /** The lowest key that the range may have. */
  get start(): Buffer {
    return Buffer.from(this.span.start);
  }

  /** The exclusive end of the range, or null for the end of the key space. */
  get end(): Buffer | null {
    return this.span.end && Buffer.from(this.span.end);
  }
}

export function spanOf(keys: Keys): Span {
  if (!(keys instanceof Keys)) throw new TypeError("pass a range, such as db.prefix(prefix)");
  return keys.span;
}
