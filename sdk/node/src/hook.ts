import type { Call, Limits, Operation } from "./values.js";

/**
 * Runs before each call, in the caller's async context, once and not for each attempt. It may return a function, which runs at
 * the end of the call with its error, or with undefined. If either throws, Node.js prints a warning, and the call goes on.
 */
// eslint-disable-next-line @typescript-eslint/no-invalid-void-type -- a hook need not return anything
export type OnCall = (call: Call) => ((error: unknown) => void) | void;

/** @internal */
export class Hook {
  readonly #onCall: OnCall | undefined;

  constructor(onCall: OnCall | undefined) {
    this.#onCall = onCall;
  }

  /** Reports a call. Its requests must use the limits that run gets, which have its trace context. */
  around<T>(operation: Operation, limits: Limits, run: (limits: Limits) => Promise<T>): Promise<T> {
    return this.#onCall ? this.#around(operation, limits, run) : run(limits);
  }

  async #around<T>(operation: Operation, limits: Limits, run: (limits: Limits) => Promise<T>): Promise<T> {
    using report = new Report(this.#onCall as OnCall, operation);
    try {
      return await run({ ...limits, call: report.call });
    } catch (error) {
      report.error = error;
      throw error;
    }
  }

  /** Reports a scan, from its first row to the end of its loop. */
  aroundScan<T>(limits: Limits, run: (limits: Limits) => AsyncGenerator<T, void>): AsyncGenerator<T, void> {
    return this.#onCall ? this.#aroundScan(limits, run) : run(limits);
  }

  async *#aroundScan<T>(limits: Limits, run: (limits: Limits) => AsyncGenerator<T, void>): AsyncGenerator<T, void> {
    using report = new Report(this.#onCall as OnCall, "scan");
    try {
      yield* run({ ...limits, call: report.call });
    } catch (error) {
      report.error = error;
      throw error;
    }
  }
}

/** An error of the hook must not reach the caller, who would take a write that was done for a failed one. */
class Report implements Disposable {
  readonly call: Call;
  error: unknown;
  #done: ReturnType<OnCall> = undefined;

  constructor(onCall: OnCall, operation: Operation) {
    const call = { operation, traceparent: "", tracestate: "" };
    warnIfThrows(() => (this.#done = onCall(call)));
    // A value of another type could not be encoded, and would fail the calls that share its message.
    this.call = { operation, traceparent: textOf(call.traceparent), tracestate: textOf(call.tracestate) };
  }

  [Symbol.dispose](): void {
    const done = this.#done;
    if (typeof done !== "function") return;
    warnIfThrows(() => {
      done(this.error);
    });
  }
}

function textOf(value: unknown): string {
  return typeof value === "string" ? value.toWellFormed() : "";
}

function warnIfThrows(run: () => unknown): void {
  try {
    run();
  } catch (error) {
    process.emitWarning(`shardd's onCall has thrown ${String(error)}`);
  }
}
