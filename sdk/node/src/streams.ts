// Watches and feeds that resume at another node.

import { fromBinary, type MessageInitShape } from "@bufbuild/protobuf";
import { DeniedError, type ShardError } from "./errors.js";
import { type ChangesResponse, type WatchEvent, WatchEvent_Kind as Kind, type WatchResponse, WatchService } from "./gen/watch_pb.js";
import { encode, type Nodes, type Refusals } from "./nodes.js";
import { Failure, FIRST_LIMIT_MS, pause } from "./retry.js";
import { sleep } from "./signals.js";
import type { Span } from "./span.js";
import { type Limits, type Row, toBuffer, toRow } from "./values.js";

/** One event of a watch or feed. */
export type Event =
  /** The initial value of a key, or a new one. */
  | ({ kind: "row" | "put" } & Row)
  /** The key was deleted, or its TTL has ended. */
  | { kind: "delete" | "expire"; key: Buffer; version: bigint }
  /** The keys in [key, end) were deleted, or must be discarded because their current rows follow. null is no end. */
  | { kind: "deleteRange" | "reset"; key: Buffer; end: Buffer | null; version: bigint }
  /** All initial rows have arrived, and all changes up to version, or in a feed up to the restore point. */
  | { kind: "mark"; cursor: string; version: bigint; point: string }
  /** A cursor between two marks. */
  | { kind: "progress"; cursor: string }
  /** No node has served the stream for the client's timeout. The client keeps trying. */
  | { kind: "stalled"; error: ShardError };

/** @internal */
export const { watch, changes } = WatchService.method;

/**
 * A resumed stream repeats the events after the last cursor. So events are held back until their cursor has arrived.
 * @internal
 */
export async function* follow<M extends typeof watch | typeof changes>(
  nodes: Nodes,
  method: M,
  request: MessageInitShape<M["input"]>,
  limits: Limits,
): AsyncGenerator<Event, void> {
  const { signal } = limits;
  const refusals: Refusals = new Map();
  attempts: for (let failures = 0, failingSince = 0; ; ) {
    const route = await nodes.route(performance.now() + nodes.timeoutMs + FIRST_LIMIT_MS, signal);
    const { connection, authorization } = route;
    let { failure } = route;
    let responded = false;
    if (connection && !failure) {
      let held: WatchEvent[][] = [];
      for await (const result of connection.stream(method, encode(method.input, request), authorization, limits)) {
        if (result instanceof Failure) {
          failure = result;
          break;
        }
        const response = fromBinary(method.output, result);
        responded = true;
        held.push(response.events);
        if (!response.cursor) continue;
        request = { ...request, from: { case: "cursor", value: response.cursor } };
        failures = 0;
        refusals.clear();
        const events = held.flat().map(toEvent);
        held = [];
        for (const event of [...events, toMark(response)]) {
          signal?.throwIfAborted();
          yield event;
        }
        // A watch follows its client to another node, but not while it is behind, when that node may lack its next changes.
        if (connection.state === "retired" && events.length === 0 && method === watch) continue attempts;
      }
    }
    failure = nodes.failed(route, failure as Failure, signal, refusals);
    const tokenMayHaveExpired = responded && failure.error instanceof DeniedError;
    if (failure.final && !tokenMayHaveExpired) throw failure.error;
    if (failures === 0) {
      failingSince = performance.now();
    } else if (performance.now() - failingSince >= nodes.timeoutMs) {
      const { error, final } = nodes.worst(failure, refusals);
      if (final) throw error;
      yield { kind: "stalled", error: error as ShardError };
      failingSince = performance.now();
    }
    await sleep(pause(++failures), nodes.closed, signal);
  }
}

/**
 * A watch that begins at once, whereas a generator would wait for its first iteration. It reads ahead up to its first mark.
 * @internal
 */
export class EagerWatch implements AsyncGenerator<Event, void> {
  readonly #stop = new AbortController();
  readonly #signal: AbortSignal | undefined;
  readonly #events: AsyncGenerator<Event, void>;
  #ahead: Promise<IteratorResult<Event, void>>[] = [];

  constructor(nodes: Nodes, span: Span, request: MessageInitShape<typeof watch.input>, limits: Limits) {
    this.#signal = limits.signal;
    const signal = limits.signal ? AbortSignal.any([limits.signal, this.#stop.signal]) : this.#stop.signal;
    this.#events = follow(nodes, watch, request, { ...limits, signal });
    nodes.starting.add(span, this.#readAhead(performance.now() + nodes.timeoutMs));
  }

  async #readAhead(deadline: number): Promise<void> {
    while (performance.now() < deadline) {
      const next = this.#events.next();
      this.#ahead.push(next);
      const result = await next.catch(() => undefined); // the iteration gets the error
      if (!result?.value || result.value.kind === "mark") return;
    }
  }

  next(): Promise<IteratorResult<Event, void>> {
    if (this.#stop.signal.aborted) return Promise.resolve({ done: true, value: undefined });
    if (this.#signal?.aborted) return this.throw(this.#signal.reason);
    return (this.#ahead.shift() ?? this.#events.next()).catch(this.#endIfStopped);
  }

  /** A next that is pending during return ends the loop, and does not throw. */
  readonly #endIfStopped = (error: unknown): IteratorResult<Event, void> => {
    if (this.#stop.signal.aborted && error === this.#stop.signal.reason) return { done: true, value: undefined };
    throw error;
  };

  async return(): Promise<IteratorResult<Event, void>> {
    this.#ahead = [];
    this.#stop.abort();
    return this.#events.return();
  }

  async throw(error: unknown): Promise<never> {
    await this.return();
    throw error;
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.return();
  }
}

function toEvent(event: WatchEvent): Event {
  const { kind, version } = event;
  const key = toBuffer(event.key);
  if (kind === Kind.PUT || kind === Kind.ROW) return { kind: kind === Kind.PUT ? "put" : "row", ...toRow(event) };
  if (kind === Kind.DELETE || kind === Kind.EXPIRE) return { kind: kind === Kind.DELETE ? "delete" : "expire", key, version };
  if (kind === Kind.DELETE_RANGE || kind === Kind.RESET) {
    return { kind: kind === Kind.RESET ? "reset" : "deleteRange", key, end: event.end.length > 0 ? toBuffer(event.end) : null, version };
  }
  throw new RangeError(`an event has the unknown kind ${kind}: upgrade the package shardd`);
}

function toMark({ mark, cursor }: WatchResponse | ChangesResponse): Event {
  if (mark === undefined) return { kind: "progress", cursor };
  return { kind: "mark", cursor, ...(typeof mark === "bigint" ? { version: mark, point: "" } : { version: 0n, point: mark.point }) };
}
