// Calls and their retries.

import { randomUUID } from "node:crypto";
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import type { DescMessage, DescMethod, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import type { Connection } from "./connection.js";
import { Endpoints } from "./endpoints.js";
import { encodeGet } from "./envelope.js";
import { ClosedError, DeniedError, InvalidError, ShardError, UnavailableError } from "./errors.js";
import { Call_Method } from "./gen/calls_pb.js";
import { type GetResponse, KVService, type ReadOptionsSchema } from "./gen/kv_pb.js";
import { Hook, type OnCall } from "./hook.js";
import { Registrations } from "./registrations.js";
import { Code, Failure, FIRST_LIMIT_MS, pause, Write } from "./retry.js";
import { sleep, within } from "./signals.js";
import { StartingWatches, type WriteRequest } from "./starting.js";
import type { Tls } from "./tls.js";
import { type CallOptions, checkOptions, type Limits, toBuffer, toMillis } from "./values.js";

/** A message of the shared stream has at most 64 MiB. A larger one would end the stream, and fail other calls too. */
const MAX_REQUEST_SIZE = 63 << 20;

export const kv = KVService.method;
export const CALL_OPTIONS = ["signal", "timeoutMs"];

const METHODS = new Map<DescMethod, Call_Method>([
  [kv.get, Call_Method.GET],
  [kv.multiGet, Call_Method.MULTI_GET],
  [kv.scan, Call_Method.SCAN],
  [kv.count, Call_Method.COUNT],
  [kv.estimate, Call_Method.ESTIMATE],
  [kv.put, Call_Method.PUT],
  [kv.delete, Call_Method.DELETE],
  [kv.batch, Call_Method.BATCH],
  [kv.begin, Call_Method.BEGIN],
  [kv.commit, Call_Method.COMMIT],
  [kv.lock, Call_Method.LOCK],
]);

export interface Settings {
  timeoutMs: number;
  discover: boolean;
  tls: Tls | undefined;
  token: string | (() => string | Promise<string>) | undefined;
  onCall: OnCall | undefined;
}

type Method<I, O> = DescMethod & { input: I; output: O };

export function encode<I extends DescMessage>(schema: I, request: MessageInitShape<I>): Buffer {
  return toBuffer(toBinary(schema, create(schema, request)));
}

function bearer(token: string): string {
  if (!/^\s*[!-~]+\s*$/.test(token)) throw new InvalidError("the token is empty, or has characters that no token has");
  return `Bearer ${token.trim()}`;
}

/** Repeats each call until it has a final result, or its time is over. */
export class Nodes {
  readonly timeoutMs: number;
  readonly hook: Hook;
  readonly registrations = new Registrations();
  readonly starting = new StartingWatches();
  readonly #endpoints: Endpoints;
  readonly #closing = new AbortController();
  readonly closed: AbortSignal = this.#closing.signal;
  /** The value of the header authorization, or a function that returns the current one. */
  readonly #authorization: string | (() => Promise<string>);

  constructor(addresses: readonly string[], { timeoutMs, discover, tls, token, onCall }: Settings) {
    this.timeoutMs = timeoutMs;
    this.hook = new Hook(onCall);
    const authorization = typeof token === "function" ? async () => bearer(await token()) : token === undefined ? "" : bearer(token);
    this.#authorization = authorization;
    this.#endpoints = new Endpoints(addresses, tls, discover, authorization);
  }

  /** Checks the options of a call that takes these names. */
  limits(options: CallOptions | undefined, names: readonly string[], lowPriority: boolean): Limits {
    checkOptions(options, names);
    const { signal, timeoutMs = this.timeoutMs } = options ?? {};
    if (signal !== undefined && typeof signal.aborted !== "boolean") throw new TypeError("signal must be an AbortSignal");
    return { timeoutMs: toMillis(timeoutMs), signal, lowPriority };
  }

  /** Makes a call that is safe to repeat without an id. */
  async read<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    request: MessageInitShape<I>,
    limits: Limits,
    once = false,
  ): Promise<MessageShape<O>> {
    return fromBinary<O>(method.output, await this.#send(method, encode<I>(method.input, request), limits, undefined, once));
  }

  /** Reads one key. If it is absent, the version is 0. */
  async get(key: Buffer, read: MessageInitShape<typeof ReadOptionsSchema> | undefined, limits: Limits): Promise<GetResponse> {
    const payload = read ? encode(kv.get.input, { key, read }) : encodeGet(key);
    return fromBinary(kv.get.output, await this.#send(kv.get, payload, limits, undefined, false));
  }

  /** Makes a call that takes effect at most once. */
  async write<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    request: MessageInitShape<I> & WriteRequest & { requestId?: string },
    limits: Limits,
  ): Promise<MessageShape<O>> {
    request.requestId = randomUUID();
    const payload = encode<I>(method.input, request);
    const watches = this.starting.before(request);
    if (watches) limits = await this.#after(watches, limits);
    return fromBinary<O>(method.output, await this.repeat(new Write(method, payload, limits.lowPriority), limits));
  }

  /** Waits until some watches have begun, and returns the limits that are left. */
  async #after(watches: Promise<unknown>, limits: Limits): Promise<Limits> {
    const deadline = performance.now() + limits.timeoutMs;
    if (await within(watches, limits.timeoutMs, this.closed, limits.signal)) return { ...limits, timeoutMs: deadline - performance.now() };
    throw (this.interruption(limits.signal) ?? new Failure(new UnavailableError("an earlier watch of these keys has not begun"))).error;
  }

  repeat(write: Write, limits: Limits): Promise<Buffer> {
    return this.#send(write.method, write.payload, limits, write, false);
  }

  async #send(method: DescMethod, payload: Buffer, limits: Limits, write: Write | undefined, once: boolean): Promise<Buffer> {
    if (payload.length > MAX_REQUEST_SIZE) {
      throw new InvalidError(`the request has ${payload.length} bytes, but a value may have 1 MiB, and a batch 4 MiB`);
    }
    const { signal } = limits;
    const deadline = performance.now() + limits.timeoutMs;
    let refusals: Refusals | undefined;
    for (let failures = 1, limit = FIRST_LIMIT_MS; ; failures++) {
      const route = this.#openRoute(signal) ?? (await this.route(deadline, signal));
      let { failure } = route;
      if (write?.maybeDone && write.timeLeft() < limit) {
        failure = new Failure(new UnavailableError("it is too old to be repeated: read its keys"), true);
      }
      if (!(failure ??= this.interruption(signal))) {
        const left = Math.min(limit, deadline - performance.now());
        const connection = route.connection as Connection;
        const result = await connection.call(METHODS.get(method) as Call_Method, payload, route.authorization, left, limits);
        if (!(result instanceof Failure)) return result;
        if (write && !result.refused) write.maybeDone = true;
        failure = result;
      }
      refusals ??= new Map();
      failure = this.failed(route, failure, signal, refusals);
      const wait = pause(failures);
      if (failure.final || once || performance.now() + wait >= deadline) {
        failure = this.worst(failure, refusals);
        const error = write ? write.error(failure) : failure.error;
        // The error was made in a callback, whose stack does not show the caller.
        if (error instanceof ShardError && error !== this.closed.reason) Error.captureStackTrace(error);
        throw error;
      }
      if (failure.needsTime) limit = Math.min(2 * limit, 60_000);
      await sleep(wait, this.closed, signal);
    }
  }

  /** Returns a failure if the client is closed or the signal is aborted. */
  interruption(signal: AbortSignal | undefined): Failure | undefined {
    const aborted = signal?.aborted ? signal : this.closed;
    return aborted.aborted ? new Failure(aborted.reason, true) : undefined;
  }

  /** Returns the route of the next attempt if it needs no waiting. */
  #openRoute(signal: AbortSignal | undefined): Route | undefined {
    const authorization = this.#authorization;
    if (typeof authorization !== "string" || this.interruption(signal)) return undefined;
    const connection = this.#endpoints.current(authorization);
    return connection.state === "open" ? { connection, authorization } : undefined;
  }

  /** Gets a token, and waits for an open connection. */
  async route(deadline: number, signal: AbortSignal | undefined): Promise<Route> {
    let authorization = this.#authorization;
    if (typeof authorization !== "string") {
      try {
        const token = await within(authorization(), deadline - performance.now(), this.closed, signal);
        if (!token) throw new UnavailableError("the function for tokens has not returned in time");
        authorization = token.value;
      } catch (error) {
        return { authorization: "", failure: this.interruption(signal) ?? new Failure(error, true) };
      }
    }
    const interruption = this.interruption(signal);
    if (interruption) return { authorization, failure: interruption };
    const connection = this.#endpoints.current(authorization);
    if (connection.state === "open") return { connection, authorization };
    const ms = Math.ceil(Math.min(FIRST_LIMIT_MS, deadline - performance.now()));
    const opening = await within(connection.opening, ms, this.closed, signal);
    let status = opening ? opening.value : { code: Code.UNAVAILABLE, message: `no response within ${ms} ms` };
    if (status?.code === Code.UNIMPLEMENTED) {
      const message = `${connection.address} runs an older release than this package needs: upgrade the nodes first`;
      status = { code: status.code, message, onlyHere: true };
    }
    const failure = status && Failure.of(status, connection.address);
    if (failure) failure.settled = false; // the status is not about a call
    return { connection, authorization, failure };
  }

  /** Moves on if another node may do better, and returns the failure to act on. */
  failed({ connection }: Route, failure: Failure, signal: AbortSignal | undefined, refusals: Refusals): Failure {
    if (connection && failure.error instanceof DeniedError && this.#endpoints.retireIfOutdated(connection)) {
      return new Failure(failure.error); // a renewed certificate may do better
    }
    const final = failure.final ? failure : this.interruption(signal);
    if (final || !connection) return final ?? failure;
    this.#endpoints.failed(connection);
    if (!failure.onlyHere) return failure;
    refusals.set(connection.address, failure);
    return this.#endpoints.rotation().every(({ address }) => refusals.has(address)) ? new Failure(failure.error, true) : failure;
  }

  /** Returns the failure to report. If most nodes refuse the client, one that is down must not hide that. */
  worst(last: Failure, refusals: Refusals): Failure {
    const mostRefuse = 2 * refusals.size > this.#endpoints.rotation().length;
    return !last.final && mostRefuse ? new Failure(refusals.values().next().value?.error, true) : last;
  }

  close(): void {
    this.#closing.abort(new ClosedError("the client is closed"));
    this.#endpoints.close();
  }
}

/** Where an attempt goes. Without a failure, it has a connection that has opened. */
export interface Route {
  connection?: Connection;
  authorization: string;
  failure?: Failure | undefined;
}

/** The endpoints that cannot serve this client at all, as far as one call has found. */
export type Refusals = Map<string, Failure>;
