// Locks use the same rows as the Go package client/lock, so programs in both languages exclude each other.

import { randomUUID } from "node:crypto";
import { Batch } from "./batch.js";
import { ConditionFailedError, InvalidError, LockHeldError, LockLostError, OutcomeUnknownError } from "./errors.js";
import type { Nodes } from "./nodes.js";
import { sleep } from "./signals.js";
import { Span } from "./span.js";
import { follow, watch } from "./streams.js";
import { type Limits, quote, toBytes, toMillis } from "./values.js";

export interface LockOptions {
  /** If this process dies, the lock becomes free after so long. The default is 10 s, which survives the failure of a node. */
  ttlMs?: number | undefined;
  /** A name that others can read in the lock's row. */
  holder?: string | undefined;
  /** How long to wait for another holder before failing with LockHeldError. It may be 0, and is unlimited by default. */
  waitMs?: number | undefined;
  /** Ends the attempt to acquire the lock. It does not release it. */
  signal?: AbortSignal | undefined;
}

/** The time in which an interrupted attempt tries to remove its row, which expires otherwise. */
const CLEAN_UP_MS = 1000;

/**
 * A row with a TTL, which is renewed in the background until release. Waiters get their turns in no particular order.
 * A paused process can lose a lock without noticing. So fence writes to Shardd with ifHeld, and others with token.
 */
export class Lock implements AsyncDisposable {
  /** @internal */
  readonly key: Buffer;
  /** @internal */
  readonly value: Buffer;
  readonly #nodes: Nodes;
  readonly #ttlMs: number;
  readonly #ended = new AbortController();
  #token = 0n;
  #renewing: Promise<void> | undefined;
  /** The TTL counts from before its write was sent, so the holder gives up before the row expires. */
  #renewed = -Infinity;

  /** @internal */
  constructor(nodes: Nodes, key: Buffer, { ttlMs = 10_000, holder = "" }: LockOptions) {
    if (toMillis(ttlMs) < 1000) throw new InvalidError(`the lock's TTL is ${ttlMs} ms, but must be at least 1 s`);
    this.key = key;
    this.value = toBytes(`${randomUUID()} ${holder}`);
    this.#nodes = nodes;
    this.#ttlMs = ttlMs;
  }

  /** The fencing token. Each later holder has a higher one. */
  get token(): bigint {
    return this.#token;
  }

  /** Is aborted with a LockLostError when the lock is released or may have expired. */
  get signal(): AbortSignal {
    return this.#ended.signal;
  }

  /** False once the lock is released or may have expired. Unlike signal, it is right even if the event loop was blocked. */
  get held(): boolean {
    return !this.signal.aborted && this.#left() > 0;
  }

  #left(): number {
    return this.#renewed + this.#ttlMs - performance.now();
  }

  #batch(): Batch {
    return new Batch(this.#nodes, Span.ALL);
  }

  /** @internal */
  async acquire(waitMs: number, limits: Limits): Promise<this> {
    const until = performance.now() + waitMs;
    while (!(await this.#try(limits))) {
      if (!(await this.#becomesFree(until - performance.now(), limits))) {
        throw new LockHeldError(`the lock ${quote(this.key)} is held`);
      }
    }
    this.#renewing = this.#keep();
    return this;
  }

  async #try(limits: Limits): Promise<boolean> {
    this.#renewed = performance.now();
    this.#token = 0n;
    try {
      this.#token = (await this.#batch().ifAbsent(this.key).put(this.key, this.value, { ttlMs: this.#ttlMs }).apply(limits)).version;
      while (this.#left() < this.#ttlMs / 2) await this.#renew(limits); // the write has waited, so little of the TTL may be left
      return true;
    } catch (error) {
      if (error instanceof ConditionFailedError || error instanceof LockLostError) return false;
      if (this.#token || error instanceof OutcomeUnknownError) await this.#free({ timeoutMs: CLEAN_UP_MS }).catch(() => undefined);
      throw error;
    }
  }

  async #becomesFree(waitMs: number, { signal, timeoutMs }: Limits): Promise<boolean> {
    if (waitMs <= 0) return false;
    const over = new AbortController();
    void sleep(waitMs, over.signal, signal).then(() => {
      over.abort();
    });
    let taken = false;
    try {
      const request = { ...Span.ofKey(this.key).bounds(), resetIfLost: true };
      for await (const event of follow(this.#nodes, watch, request, { timeoutMs, signal: over.signal })) {
        if ("key" in event) taken = "value" in event;
        else if (event.kind === "mark" && !taken) return true;
      }
    } catch (error) {
      signal?.throwIfAborted();
      if (!over.signal.aborted) throw error;
    } finally {
      over.abort();
    }
    return false;
  }

  async #renew(limits: Limits): Promise<void> {
    const sent = performance.now();
    await this.#batch().ifHeld(this).touch(this.key, this.#ttlMs).apply(limits);
    this.#renewed = sent;
  }

  async #keep(): Promise<void> {
    const { signal } = this;
    let cause: unknown;
    try {
      while ((await sleep(this.#left() - (2 / 3) * this.#ttlMs, signal, this.#nodes.closed)) && this.held) {
        await this.#renew({ timeoutMs: this.#left(), signal });
      }
    } catch (error) {
      cause = error;
    }
    this.#ended.abort(new LockLostError(`the lock ${quote(this.key)} was not renewed`, { cause }));
  }

  async #free(limits: Limits): Promise<void> {
    await this.#batch().ifHeld(this).delete(this.key).apply(limits);
  }

  /**
   * Frees the lock, and reports whether it was still held. If that is not certain, it returns false, and the lock expires.
   * It never throws, because an error would make the work under the lock look as if it had not been done.
   */
  async release(): Promise<boolean> {
    const renewing = this.#renewing;
    if (!renewing) return false;
    this.#renewing = undefined;
    this.#ended.abort(new LockLostError(`the lock ${quote(this.key)} was released`));
    await renewing;
    try {
      await this.#nodes.hook.around("release", { timeoutMs: this.#nodes.timeoutMs }, (limits) => this.#free(limits));
      return true;
    } catch {
      return false;
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.release();
  }
}
