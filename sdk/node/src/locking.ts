// The reads and locks of a transaction.
//
// A lock returns the present rows, which may be newer than the transaction's snapshot. So each lock ends that snapshot, and the
// next read begins another. The nodes check both times that the earlier reads still hold, so the transaction sees one state.

import { randomUUID } from "node:crypto";
import type { MessageInitShape } from "@bufbuild/protobuf";
import { ConflictError, InvalidError } from "./errors.js";
import type { LockRequestSchema, LockResponse, ProtectSchema } from "./gen/kv_pb.js";
import { kv, type Nodes } from "./nodes.js";
import { type Page, Reader } from "./reads.js";
import { FIRST_LIMIT_MS } from "./retry.js";
import { NO_BYTES, type Span } from "./span.js";
import type { Limits } from "./values.js";

/** The time for which a lock lasts at most without a renewal. */
export const LONGEST_HOLD_MS = 5000;

export type Protect = MessageInitShape<typeof ProtectSchema>;
type LockRequest = Pick<MessageInitShape<typeof LockRequestSchema>, "keys" | "noWait" | "first" | "protect">;

/** @internal */
export interface Kind {
  writable: boolean;
  /** It belongs to update or read, which end it. */
  managed: boolean;
  /** See Reader.begin. */
  register?: boolean;
  version?: bigint | undefined;
}

/** Begins a snapshot whenever a read needs one, and takes and renews the locks. */
export class TransactionReader extends Reader {
  /** A claim from which the transaction has its age. */
  earlier: Uint8Array = NO_BYTES;
  /** The program has asked for a lock. */
  explicit = false;
  waitedMs = 0;
  readonly #span: Span;
  readonly #register: boolean | undefined;
  #version: bigint | undefined;
  #snapshot: Promise<bigint> | undefined;
  /** Settles when the calls have ended that must not overlap: those that begin a snapshot, and those for locks. */
  #turn: Promise<unknown> | undefined;
  #locking = false;
  #claim: Uint8Array = NO_BYTES;
  #holdMs = LONGEST_HOLD_MS;
  #renewUntil = Infinity;
  #renewal: NodeJS.Timeout | undefined;
  #protects = false;

  constructor(nodes: Nodes, span: Span, limits: Limits, { writable, register, version }: Kind) {
    super(nodes, limits, { track: writable });
    this.#span = span;
    this.#register = register;
    this.#version = version;
  }

  #inTurn<T>(call: () => Promise<T>): Promise<T> {
    const result = this.#turn ? this.#turn.then(call, call) : call();
    this.#turn = result;
    return result;
  }

  /** Returns the version of the snapshot. */
  snapshot(limits: Limits): Promise<bigint> {
    return (this.#snapshot ??= this.#inTurn(() => this.begin(this.#span, limits, this.#register, this.#version)));
  }

  protected override async fetch<P extends Page>(what: Protect, limits: Limits, send: () => Promise<P>): Promise<P> {
    if (this.#protects) await this.#protect(what, limits);
    for (;;) {
      const snapshot = this.snapshot(limits);
      await snapshot;
      const page = snapshot === this.#snapshot ? await send() : undefined;
      if (page && snapshot === this.#snapshot) return this.note(page);
    }
  }

  /** Locks keys or the first row of a range, and reads them. */
  lock(request: LockRequest, limits: Limits): Promise<LockResponse> {
    this.explicit = true;
    this.#holdMs = LONGEST_HOLD_MS;
    this.#renewUntil = Infinity;
    return this.#lock(request, limits);
  }

  /** Locks the keys of the last run of update, and perhaps all that this one is going to read. */
  async claim(what: Protect | undefined, eachRead: boolean, holdMs: number, deadline: number): Promise<void> {
    this.#protects = eachRead;
    this.#holdMs = holdMs;
    this.#renewUntil = deadline;
    if (what) await this.#protect(what, this.limits);
  }

  async #protect(protect: Protect, limits: Limits): Promise<void> {
    try {
      await this.#lock({ protect }, limits);
    } catch (error) {
      // The keys are too many, or the nodes too old, so the transaction may need another run.
      if (!(error instanceof InvalidError)) throw error;
    }
  }

  #lock(request: LockRequest, limits: Limits): Promise<LockResponse> {
    const began = performance.now();
    const waits = !request.noWait && !request.first;
    this.#snapshot = undefined;
    this.#locking = true;
    return this.#inTurn(async () => {
      this.dropSnapshot();
      this.#version = undefined;
      const readTokens = request.protect ? [] : this.readTokens;
      while (!this.ended) {
        const newRun = this.#claim.length === 0;
        const owner = newRun ? { claim: this.earlier, newRun, runId: randomUUID() } : { claim: this.#claim };
        const response = await this.nodes.read(kv.lock, { ...request, ...owner, readTokens, holdMs: this.#holdMs }, limits);
        if (response.claim.length > 0) this.#keep(Buffer.from(response.claim));
        if (response.readToken.length > 0) this.readTokens.push(Buffer.from(response.readToken));
        if (response.granted || !waits) {
          this.waitedMs += performance.now() - began;
          return response;
        }
        if (performance.now() - began >= limits.timeoutMs) {
          throw new ConflictError("other transactions have held the keys until the timeout; see `shardctl locks`");
        }
      }
      throw new InvalidError("the transaction has ended");
    });
  }

  #keep(claim: Uint8Array): void {
    this.#claim = this.earlier = claim;
    clearTimeout(this.#renewal);
    this.#renewal = setTimeout(TransactionReader.#wake, this.#holdMs / 3, new WeakRef(this)).unref();
  }

  /** The timer keeps neither the process nor an abandoned transaction alive. */
  static readonly #wake = (weak: WeakRef<TransactionReader>): void => {
    const reader = weak.deref();
    if (reader) void reader.#inTurn(() => reader.#renew());
  };

  /** Without its locks, the transaction may need another run. So an error changes nothing. */
  async #renew(): Promise<void> {
    const { signal } = this.limits;
    if (this.ended || this.nodes.interruption(signal) || performance.now() >= this.#renewUntil) return;
    this.#keep(this.#claim);
    await this.nodes.read(kv.lock, { claim: this.#claim, holdMs: this.#holdMs }, { timeoutMs: FIRST_LIMIT_MS, signal }).catch(() => undefined);
  }

  /** Sends the commit of a reader that has ended, with its claim. */
  commit<T>(send: (claim: Uint8Array) => Promise<T>): Promise<T> {
    if (!this.#locking) return send(NO_BYTES);
    return this.#inTurn(async () => {
      try {
        const result = await send(this.#claim);
        this.#claim = NO_BYTES;
        return result;
      } catch (error) {
        if (error instanceof ConflictError) this.#claim = NO_BYTES;
        throw error;
      }
    });
  }

  /** Releases the locks of a reader that has ended, unless its commit has done so. It never fails, because they run out anyway. */
  unlock(): Promise<void> | undefined {
    if (!this.#locking) return undefined;
    return this.#inTurn(async () => {
      const claim = this.#claim;
      this.#claim = NO_BYTES;
      clearTimeout(this.#renewal);
      if (claim.length > 0) await this.nodes.read(kv.commit, { claim }, { timeoutMs: FIRST_LIMIT_MS }, true).catch(() => undefined);
    });
  }
}
