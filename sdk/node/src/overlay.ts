// What the writes of a transaction make of the rows that it reads.

import { InvalidError } from "./errors.js";
import type { BatchStep } from "./gen/kv_pb.js";
import { NO_BYTES, Span } from "./span.js";
import { isInt64, quote, type Row, toBuffer, UNCOMMITTED } from "./values.js";

/** Latin-1 maps bytes to characters one to one, and keeps their order. */
const nameOf = (key: Buffer) => key.toString("latin1");
const keyOf = (name: string) => Buffer.from(name, "latin1");

/** The writes of a transaction, arranged for its reads: ranges that it has cleared, and then the steps on each key. */
export class Overlay {
  #cleared: Span[] = [];
  readonly #steps = new Map<string, BatchStep[]>();

  add(write: BatchStep): void {
    const { step } = write;
    if (step.case === "deleteRange") {
      const span = Span.ofBounds(step.value);
      this.#cleared = [...this.#cleared, span].sort((a, b) => a.start.compare(b.start));
      for (const name of this.#steps.keys()) if (span.has(keyOf(name))) this.#steps.delete(name);
    } else if (step.case === "put" || step.case === "delete" || step.case === "modify" || step.case === "indexStamped") {
      const name = nameOf(toBuffer(step.value.key));
      const earlier = this.#steps.get(name);
      if (earlier && !replaces(write)) earlier.push(write);
      else this.#steps.set(name, [write]);
    }
  }

  /** Returns a copy for the read of some keys, which later writes do not change. */
  of(keys: Buffer[]): Overlay {
    const copy = new Overlay();
    copy.#cleared = this.#cleared;
    for (const name of keys.map(nameOf)) {
      const steps = this.#steps.get(name);
      if (steps) copy.#steps.set(name, [...steps]);
    }
    return copy;
  }

  /** Returns the keys that have steps within a span, in key order. */
  keys(span: Span): Buffer[] {
    return [...this.#steps.keys()].sort().map(keyOf).filter((key) => span.has(key));
  }

  /** Reports whether the stored row makes no difference to what a read returns. */
  hides(key: Buffer): boolean {
    const first = this.#steps.get(nameOf(key))?.[0];
    return (first !== undefined && replaces(first)) || this.isCleared(key);
  }

  isCleared(key: Buffer): boolean {
    return this.#cleared.some((span) => span.has(key));
  }

  /** Returns the parts of a span that are not cleared, in key order. */
  kept(span: Span): Span[] {
    const parts = [];
    for (const cleared of this.#cleared) {
      parts.push(span.narrow({ end: cleared.start }));
      span = span.from(cleared.end);
    }
    return [...parts, span].filter((part) => !part.empty);
  }

  /** Returns the row as the commit will leave it. */
  row(key: Buffer, stored: Row | undefined, keysOnly = false): Row | undefined {
    if (this.hides(key)) stored = undefined;
    const steps = this.#steps.get(nameOf(key));
    if (!steps) return stored;
    let value: Uint8Array | undefined = stored?.value;
    let expires = stored?.expires;
    for (const step of steps) {
      if (step.step.case === "indexStamped") {
        if (!keysOnly) throw new InvalidError(`the row ${quote(key)} holds a stamped key, which is known only after the commit`);
        const { ttlMs } = step.step.value;
        [value, expires] = [NO_BYTES, ttlMs > 0n ? new Date(Date.now() + Number(ttlMs)) : undefined];
        continue;
      }
      expires = expiryAfter(step, value !== undefined, expires);
      value = apply(value, step);
    }
    return value && { key, value: Buffer.from(value), version: UNCOMMITTED, expires };
  }
}

/** A put without a TTL of its own keeps the stored expiry. */
function replaces({ step }: BatchStep): boolean {
  return step.case !== "modify" || (step.value.operation.case === "put" && step.value.ttlMs > 0n);
}

/** A TTL counts from the commit, so the result is what a commit now would give. */
function expiryAfter({ step }: BatchStep, exists: boolean, expires: Date | undefined): Date | undefined {
  if (step.case !== "modify") return undefined;
  const { ttlMs, operation } = step.value;
  const applies = !exists || operation.case === "put" || operation.case === "touch";
  return ttlMs > 0n && applies ? new Date(Date.now() + Number(ttlMs)) : expires;
}

function apply(value: Uint8Array | undefined, { step }: BatchStep): Uint8Array | undefined {
  if (step.case !== "modify") return step.case === "put" ? step.value.value : undefined;
  const { key, operation } = step.value;
  switch (operation.case) {
    case "put":
      return operation.value;
    case "append":
      return Buffer.concat([value ?? NO_BYTES, operation.value]);
    case "add":
    case "max":
    case "min": {
      const result = value ? count(operation.case, toBuffer(value).toString("latin1"), operation.value) : operation.value;
      if (result !== undefined) return Buffer.from(String(result));
      throw new InvalidError(`${operation.case} on the key ${quote(key)}: its value or the result is not a number of 64 bits`);
    }
    default:
      return value;
  }
}

function count(operation: "add" | "max" | "min", text: string, operand: bigint): bigint | undefined {
  if (!/^[+-]?[0-9]{1,19}$/.test(text)) return undefined;
  const old = BigInt(text);
  const result = { add: old + operand, max: old > operand ? old : operand, min: old < operand ? old : operand }[operation];
  return isInt64(old) && isInt64(result) ? result : undefined;
}
