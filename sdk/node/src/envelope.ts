// Encodes the most frequent messages without the library. With its encoding of the calls, each get of 64 concurrent callers
// took 59 µs of CPU time instead of 30.

import type { Call_Method } from "./gen/calls_pb.js";

/** The fields of the message Call. */
export interface Envelope {
  id: number;
  method: Call_Method;
  request: Uint8Array;
  timeoutMs: number;
  lowPriority: boolean | undefined;
  traceparent: string | undefined;
  tracestate: string | undefined;
}

const VARINT = 0;
const BYTES = 2;

/** Returns a CallsRequest with only these calls. */
export function encodeCalls(calls: readonly Envelope[]): Buffer {
  // The first pass only counts, because each call follows its size.
  const sizes = calls.map((call) => new Writer().call(call).size);
  const writer = new Writer(Buffer.allocUnsafe(sizes.reduce((sum, size) => sum + new Writer().head(1, BYTES, size).size + size, 0)));
  calls.forEach((call, i) => writer.head(1, BYTES, sizes[i] as number).call(call));
  return writer.buffer as Buffer;
}

/** Returns a GetRequest with only this key. */
export function encodeGet(key: Uint8Array): Buffer {
  return new Writer(Buffer.allocUnsafe(new Writer().bytes(1, key).size)).bytes(1, key).buffer as Buffer;
}

/** Writes protocol buffers. Without a buffer, it counts the bytes. */
class Writer {
  size = 0;

  constructor(readonly buffer?: Buffer) {}

  call({ id, method, request, timeoutMs, lowPriority, traceparent, tracestate }: Envelope): this {
    this.head(1, VARINT, id).head(2, VARINT, method).bytes(3, request).head(4, VARINT, timeoutMs);
    if (lowPriority) this.head(5, VARINT, 1);
    if (traceparent) this.bytes(6, Buffer.from(traceparent));
    if (tracestate) this.bytes(7, Buffer.from(tracestate));
    return this;
  }

  /** Writes the tag of a field up to 15, and its value or length. */
  head(field: number, type: number, value: number): this {
    this.#byte((field << 3) | type);
    for (; value >= 128; value = Math.floor(value / 128)) this.#byte(128 + (value % 128));
    this.#byte(value);
    return this;
  }

  #byte(byte: number): void {
    if (this.buffer) this.buffer[this.size] = byte;
    this.size++;
  }

  bytes(field: number, bytes: Uint8Array): this {
    this.head(field, BYTES, bytes.length);
    this.buffer?.set(bytes, this.size);
    this.size += bytes.length;
    return this;
  }
}
