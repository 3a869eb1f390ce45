// The steps of batches and transactions.

import { create, type MessageInitShape } from "@bufbuild/protobuf";
import { ConditionFailedError, InvalidError, LockLostError } from "./errors.js";
import { type BatchStep, BatchStepSchema, type CheckStep, type ModifyStep } from "./gen/kv_pb.js";
import type { Lock } from "./lock.js";
import { CALL_OPTIONS, kv, type Nodes } from "./nodes.js";
import { type Keys, Span, spanOf } from "./span.js";
import { type CallOptions, checkOptions, type Committed, type Data, type NoOptions, quote, toBytes, toCommitted } from "./values.js";
import { type Limits, toFlag, toInt64, toMillis, toVersion } from "./values.js";

export interface TtlOptions {
  /** The row expires so long after the commit. For a counter or an append, that applies only if it creates the row. */
  ttlMs?: number | undefined;
}

export interface PutOptions extends TtlOptions {
  /** The row keeps its expiry. Without this or ttlMs, it never expires. */
  keepTtl?: boolean | undefined;
}

export interface DeleteAllOptions {
  /** Allows a range with an empty prefix, an empty start, or a bound that is null. Any of them may come from a missing value. */
  unbounded?: boolean | undefined;
}

/** The key of a stamped put. */
export interface Stamped {
  /** The prefix and a stamp of 36 ASCII characters. Reading it throws unless the commit has succeeded. */
  readonly key: Buffer;
}

function ttlOf(options: TtlOptions | undefined, names = ["ttlMs"]): bigint {
  checkOptions(options, names);
  return options?.ttlMs === undefined ? 0n : BigInt(toMillis(options.ttlMs));
}

/** Collects conditions and writes, which the nodes run atomically and in order. No method here does I/O. */
export abstract class Writes {
  /** @internal */
  readonly span: Span;
  /** @internal */
  readonly steps: BatchStep[] = [];
  /** @internal */
  protected ended = false;
  readonly #locks = new Map<number, Lock>();
  #stampedPuts = 0;
  #commit: Promise<Committed> | undefined;
  #committed: Committed | undefined;
  readonly #noun: string;

  /** @internal */
  constructor(span: Span, noun: string) {
    this.span = span;
    this.#noun = noun;
  }

  /** The result of the commit, once it has succeeded. */
  get committed(): Committed | undefined {
    return this.#committed;
  }

  /** @internal */
  protected requireOpen(): void {
    if (this.ended) throw new InvalidError(`the ${this.#noun} has ended`);
  }

  /** @internal */
  protected push(step: BatchStep): void {
    this.requireOpen();
    this.steps.push(step);
  }

  /**
   * Runs the first commit, and gives later ones its result. A new error would say that nothing was written.
   * @internal
   */
  protected once(commit: () => Promise<Committed>): Promise<Committed> {
    if (!this.#commit) this.requireOpen();
    return (this.#commit ??= commit());
  }

  /** @internal */
  protected async send(commit: () => Promise<Parameters<typeof toCommitted>[0]>): Promise<Committed> {
    try {
      return (this.#committed = toCommitted(this.steps.length > 0 ? await commit() : { version: 0n }));
    } catch (error) {
      const lock = error instanceof ConditionFailedError && this.#locks.get(error.step);
      throw lock ? new LockLostError(`the lock ${quote(lock.key)} is no longer held`) : error;
    }
  }

  #step(step: NonNullable<MessageInitShape<typeof BatchStepSchema>["step"]>, options?: NoOptions): this {
    checkOptions(options, []);
    this.push(create(BatchStepSchema, { step }));
    return this;
  }

  #modify(key: Data, ttlMs: bigint, operation: ModifyStep["operation"]): this {
    return this.#step({ case: "modify", value: { key: this.span.key(key), ttlMs, operation } });
  }

  #check(key: Buffer, condition: CheckStep["condition"]): this {
    return this.#step({ case: "check", value: { key, condition } });
  }

  /** Stores a value. */
  put(key: Data, value: Data, options?: PutOptions): this {
    const ttlMs = ttlOf(options, ["ttlMs", "keepTtl"]);
    const keepTtl = toFlag(options?.keepTtl);
    if (ttlMs && keepTtl) throw new InvalidError("pass either ttlMs or keepTtl");
    if (ttlMs || keepTtl) return this.#modify(key, ttlMs, { case: "put", value: toBytes(value) });
    return this.#step({ case: "put", value: { key: this.span.key(key), value: toBytes(value) } });
  }

  /** Stores a value under the prefix and a unique stamp that grows with the order of commits. Own reads do not see the row. */
  putStamped(prefix: Data, value: Data, options?: TtlOptions): Stamped {
    const { start } = this.span.require(Span.ofPrefix(toBytes(prefix)));
    this.#step({ case: "putStamped", value: { prefix: start, value: toBytes(value), ttlMs: ttlOf(options) } });
    const index = this.#stampedPuts++;
    const find = () => this.#committed?.stampedKeys[index];
    return {
      get key() {
        const key = find();
        if (!key) throw new InvalidError("a stamped key is known only after its commit");
        return key;
      },
    };
  }

  /** Stores under a key the key that the latest putStamped gets. Own reads and later steps cannot use that value. */
  indexStamped(key: Data, options?: TtlOptions): this {
    if (this.#stampedPuts === 0) throw new InvalidError("indexStamped needs a putStamped before it");
    return this.#step({ case: "indexStamped", value: { key: this.span.key(key), ttlMs: ttlOf(options) } });
  }

  /** Removes a key, which need not exist. */
  delete(key: Data, options?: NoOptions): this {
    return this.#step({ case: "delete", value: { key: this.span.key(key) } }, options);
  }

  /** Removes all keys of a range. Unless that is the DB itself, it must have both bounds, or the option unbounded. */
  deleteAll(keys: Keys, options?: DeleteAllOptions): this {
    checkOptions(options, ["unbounded"]);
    const span = this.span.require(spanOf(keys));
    const lacksBound = span.open || (span.unbounded && span !== Span.ALL);
    if (!toFlag(options?.unbounded) && lacksBound && !span.empty) {
      throw new InvalidError(`the range ${span.toString()} has an empty prefix or lacks a bound: to delete it, pass { unbounded: true }`);
    }
    return span.empty ? this : this.#step({ case: "deleteRange", value: { ...span.bounds(), unbounded: true } });
  }

  /** Adds to a 64-bit counter in decimal text, without reading it. */
  add(key: Data, number: bigint | number, options?: TtlOptions): this {
    return this.#modify(key, ttlOf(options), { case: "add", value: toInt64(number) });
  }

  /** Like add, but stores the higher of the two numbers. */
  max(key: Data, number: bigint | number, options?: TtlOptions): this {
    return this.#modify(key, ttlOf(options), { case: "max", value: toInt64(number) });
  }

  /** Like add, but stores the lower of the two numbers. */
  min(key: Data, number: bigint | number, options?: TtlOptions): this {
    return this.#modify(key, ttlOf(options), { case: "min", value: toInt64(number) });
  }

  /** Adds bytes to the end of a value, without reading it. */
  append(key: Data, suffix: Data, options?: TtlOptions): this {
    return this.#modify(key, ttlOf(options), { case: "append", value: toBytes(suffix) });
  }

  /** Makes a row expire so long after the commit. If the row is absent, the commit fails with ConditionFailedError. */
  touch(key: Data, ttlMs: number, options?: NoOptions): this {
    checkOptions(options, []);
    return this.#modify(key, BigInt(toMillis(ttlMs)), { case: "touch", value: true });
  }

  /** Makes the commit fail with ConditionFailedError unless the key has this version, where 0n means absent. */
  ifVersion(key: Data, version: bigint): this {
    return this.#check(this.span.key(key), { case: "version", value: toVersion(version) });
  }

  /** Makes the commit fail with ConditionFailedError unless the key has this value. */
  ifValue(key: Data, value: Data): this {
    return this.#check(this.span.key(key), { case: "value", value: toBytes(value) });
  }

  /** Makes the commit fail with ConditionFailedError if the key exists. */
  ifAbsent(key: Data): this {
    return this.#check(this.span.key(key), { case: "absent", value: true });
  }

  /** Makes the commit fail with ConditionFailedError unless the key exists. */
  ifPresent(key: Data): this {
    return this.#check(this.span.key(key), { case: "present", value: true });
  }

  /** Makes the commit fail with LockLostError unless the lock is still held. Its key may be outside the range. */
  ifHeld(lock: Lock): this {
    this.#check(toBytes(lock.key), { case: "value", value: toBytes(lock.value) });
    this.#locks.set(this.steps.length - 1, lock);
    return this;
  }
}

/** Conditions and writes on keys of any shards. */
export class Batch extends Writes {
  readonly #nodes: Nodes;
  readonly #lowPriority: boolean;

  /** @internal */
  constructor(nodes: Nodes, span: Span, lowPriority = false) {
    super(span, "batch");
    this.#nodes = nodes;
    this.#lowPriority = lowPriority;
  }

  /** Applies all steps or none. A second call returns the result of the first, or throws its error. */
  async commit(options?: CallOptions): Promise<Committed> {
    const limits = this.#nodes.limits(options, CALL_OPTIONS, this.#lowPriority);
    return this.once(() => this.#nodes.hook.around("batch", limits, (traced) => this.apply(traced)));
  }

  /**
   * Commits as a part of another call.
   * @internal
   */
  apply(limits: Limits): Promise<Committed> {
    this.ended = true;
    return this.send(() => this.#nodes.write(kv.batch, { steps: this.steps }, limits));
  }
}
