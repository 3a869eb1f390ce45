// The connection to one node, and the stream that its calls share. api/shardd/v1/calls.proto has the protocol.

import { create, type DescMethod, fromBinary, toBinary } from "@bufbuild/protobuf";
import { encodeCalls, type Envelope } from "./envelope.js";
import { Call_Method, type CallResult, CallService, type CallsResponse, type ClusterNodes, type Seen } from "./gen/calls_pb.js";
import { type Channel, frame, type Headers, type Rpc } from "./grpc.js";
import { Code, Failure, type Status } from "./retry.js";
import { onAbort } from "./signals.js";
import { NO_BYTES } from "./span.js";
import { type Limits, toBuffer } from "./values.js";

/** The time after which a node that owes a response counts as gone. On a watch, it responds about every second. */
const SILENCE_MS = 5000;
/** A message ends at this size, so that the node can start its calls while the next one arrives. */
const MESSAGE_SIZE = 64 << 10;
/** What a call counts beyond its request. It also keeps a message below the node's limit of 10,000 calls. */
const CALL_SIZE = 64;
const calls = CallService.method.calls;

/** What the connections of one client share. */
export interface Owner {
  /** The id of the client's first cluster. */
  cluster: string | undefined;
  /** The highest version that any node has shown to the client. Later writes get a higher one. */
  seen: Seen | undefined;
  /** A node of the right cluster has responded for the first time. */
  opened(connection: Connection): void;
  learn(nodes: ClusterNodes): void;
  /** The connection takes no more calls, although the owner has not retired it. */
  lost(connection: Connection): void;
}

/** The fields of a CallsRequest besides calls. */
interface OtherFields {
  cancel?: bigint[];
  seen?: Seen;
  authorization?: string;
  describe?: boolean;
}

/** One attempt at a call. */
interface Attempt extends Envelope {
  authorization: string;
  deadline: number;
  /** The number of chunks that had arrived when it began. */
  heard: number;
  sent: boolean;
  parts: Uint8Array[] | undefined;
  resolve: (result: Buffer | Failure) => void;
  stopListening: (() => void) | undefined;
}

/**
 * A connection is opening until the node has named its cluster, and no call is sent before that. So a client cannot write to
 * another cluster that has taken over an address, and a write to a cluster that is down is known not to have happened.
 *
 * It is then open until it is retired or lost. After that, its calls in flight still get their results. The shared stream
 * ends with the last of them, because the nodes count these streams to spread the clients. The socket ends with the last watch.
 *
 * Calls wait in a queue until the callers that are ready have run, and while the previous message is being written. So a lone
 * call leaves at once, and messages grow with the load.
 */
export class Connection {
  state: "opening" | "open" | "retired" = "opening";
  /** Resolves when it is no longer opening, with the reason if it has not opened. */
  readonly opening: Promise<Status | undefined>;
  openedAt = Infinity;
  /** The node's latest description of the cluster. */
  nodes: ClusterNodes | undefined;
  readonly #owner: Owner;
  readonly #rpc: Rpc;
  readonly #attempts = new Map<number, Attempt>();
  #lastId = 0;
  #queue: Attempt[] = [];
  #cancelled: bigint[] = [];
  #sending = false;
  /** The token and the version of Seen that the stream has carried. */
  #authorization: string;
  #carried = 0n;
  #heard = 0;
  #watches = 0;
  #ended = false;
  /** Ends the wait for the next description of the cluster. */
  #described: ((failure?: Status) => void) | undefined;
  /** One timer serves all deadlines. It keeps the process alive while there are calls. */
  #timer: NodeJS.Timeout | undefined;
  #timerAt = Infinity;

  constructor(
    readonly address: string,
    readonly channel: Channel,
    owner: Owner,
    authorization: string,
  ) {
    this.#owner = owner;
    this.#authorization = authorization;
    const rpc = (this.#rpc = channel.start(calls, this.#headers(authorization)));
    this.opening = this.#nextDescription();
    rpc.stream.on("data", (chunk: Buffer) => {
      this.#receive(chunk);
    });
    // The stream does not close when the node ends it, because this side is still open.
    for (const event of ["end", "close"]) {
      rpc.stream.on(event, () => {
        this.#end(rpc.status());
      });
    }
    channel.session.on("goaway", () => {
      if (this.state === "open") this.#lose();
    });
  }

  #headers(authorization: string): Headers {
    return { "shardd-cluster": this.#owner.cluster ?? "any", ...(authorization && { authorization }) };
  }

  #nextDescription(): Promise<Status | undefined> {
    return new Promise((resolve) => {
      const timer = setTimeout(() => {
        this.#end({ code: Code.UNAVAILABLE, message: `no response within ${SILENCE_MS} ms` });
      }, SILENCE_MS).unref();
      this.#described = (failure) => {
        clearTimeout(timer);
        this.#described = undefined;
        resolve(failure);
      };
    });
  }

  /** Updates nodes. If the node does not respond, the connection is lost. */
  async describe(authorization: string): Promise<void> {
    if (this.state !== "open" || this.#described) return;
    const described = this.#nextDescription();
    this.#write([], { describe: true }, authorization);
    await described;
  }

  /** Makes one attempt at a call. The signal of limits must not be aborted yet. */
  call(method: Call_Method, request: Buffer, authorization: string, ms: number, limits: Limits): Promise<Buffer | Failure> {
    if (this.state !== "open") return Promise.resolve(this.#broken("the connection has ended", true));
    return new Promise((resolve) => {
      const { signal, lowPriority, call } = limits;
      const timeoutMs = Math.max(1, Math.ceil(ms));
      const attempt: Attempt = {
        id: ++this.#lastId,
        method,
        request,
        timeoutMs,
        lowPriority,
        traceparent: call?.traceparent,
        tracestate: call?.tracestate,
        authorization,
        deadline: performance.now() + timeoutMs,
        heard: this.#heard,
        sent: false,
        parts: undefined,
        resolve,
        stopListening: undefined,
      };
      this.#attempts.set(this.#lastId, attempt);
      this.#wakeAt(attempt.deadline);
      this.#queue.push(attempt);
      this.#sendSoon();
      if (signal) {
        attempt.stopListening = onAbort([signal], () => {
          this.#abort(attempt);
        });
      }
    });
  }

  #abort(attempt: Attempt): void {
    if (attempt.sent) {
      this.#cancelled.push(BigInt(attempt.id));
      this.#sendSoon();
    }
    this.#finish(attempt, this.#broken("aborted", !attempt.sent));
  }

  #finish(attempt: Attempt, result: Buffer | Failure): void {
    this.#attempts.delete(attempt.id);
    attempt.stopListening?.();
    attempt.resolve(result);
    if (this.#attempts.size > 0) return;
    this.#timer?.unref();
    this.#closeIfUnused();
  }

  /** Returns the failure of a call that has no result. */
  #broken(message: string, refused: boolean, code = Code.UNAVAILABLE): Failure {
    const failure = Failure.of({ code, message }, this.address);
    failure.refused = refused;
    return failure;
  }

  #wakeAt(time: number): void {
    if (time >= this.#timerAt) {
      this.#timer?.ref();
      return;
    }
    clearTimeout(this.#timer);
    this.#timerAt = time;
    // If the program has blocked the event loop, results may be waiting in the socket. They are read before an immediate runs.
    this.#timer = setTimeout(() => setImmediate(this.#expire), Math.ceil(time - performance.now()));
  }

  readonly #expire = (): void => {
    const now = performance.now();
    let next = Infinity;
    let silent = false;
    this.#timerAt = Infinity;
    for (const attempt of this.#attempts.values()) {
      if (attempt.deadline > now) {
        next = Math.min(next, attempt.deadline);
        continue;
      }
      silent ||= attempt.heard === this.#heard;
      this.#finish(attempt, this.#broken(`no response within ${attempt.timeoutMs} ms`, !attempt.sent, Code.DEADLINE_EXCEEDED));
    }
    if (next < Infinity) this.#wakeAt(next);
    // The node may hang, or the connection may be dead without notice.
    if (silent) this.#lose();
  };

  #sendSoon(): void {
    if (this.#sending) return;
    this.#sending = true;
    process.nextTick(this.#send);
  }

  /** Writes the waiting calls, and runs again when they are written. */
  readonly #send = (): void => {
    const waiting = this.#queue.filter((attempt) => this.#attempts.has(attempt.id));
    const cancel = this.#cancelled;
    this.#queue = [];
    this.#cancelled = [];
    this.#sending = !this.#ended && waiting.length + cancel.length > 0;
    if (!this.#sending) return;
    let message: Attempt[] = [];
    let size = 0;
    let authorization = waiting[0]?.authorization ?? this.#authorization;
    for (const attempt of waiting) {
      const fits = size + attempt.request.length <= MESSAGE_SIZE && attempt.authorization === authorization;
      if (!fits && message.length > 0) {
        this.#write(message, undefined, authorization);
        [message, size, authorization] = [[], 0, attempt.authorization];
      }
      attempt.sent = true;
      message.push(attempt);
      size += CALL_SIZE + attempt.request.length;
    }
    this.#write(message, cancel.length > 0 ? { cancel } : undefined, authorization, this.#send);
  };

  #write(attempts: Attempt[], rest: OtherFields | undefined, authorization: string, written?: () => void): void {
    const { seen } = this.#owner;
    if (seen && seen.version > this.#carried) {
      rest = { ...rest, seen };
      this.#carried = seen.version;
    }
    if (authorization !== this.#authorization) {
      rest = { ...rest, authorization };
      this.#authorization = authorization;
    }
    // Two encoded messages in a row are one message with the fields of both.
    const encoded = encodeCalls(attempts);
    this.#rpc.stream.write(frame(rest ? Buffer.concat([encoded, toBinary(calls.input, create(calls.input, rest))]) : encoded), written);
  }

  #receive(chunk: Buffer): void {
    this.#heard++;
    this.#rpc.add(chunk);
    for (let message = this.#rpc.take(); message && !this.#ended; message = this.#rpc.take()) {
      let response: CallsResponse;
      try {
        response = fromBinary(calls.output, message);
      } catch (error) {
        this.#end({ code: Code.UNAVAILABLE, message: `the response is not that of a node: ${String(error)}` });
        return;
      }
      this.#take(response);
    }
  }

  #take({ results, seen, cluster, stopping }: CallsResponse): void {
    if (cluster && cluster.clusterId !== (this.#owner.cluster ??= cluster.clusterId)) {
      // The node checks that too, but a proxy may drop the header, and the first connections cannot name a cluster yet.
      this.#end({ code: Code.UNAVAILABLE, message: "the node belongs to another cluster" });
      return;
    }
    if (seen) {
      if (seen.version > this.#carried) this.#carried = seen.version;
      if (seen.version > (this.#owner.seen?.version ?? 0n)) this.#owner.seen = seen;
    }
    if (stopping) this.#lose();
    if (cluster) this.#takeDescription(cluster);
    for (const result of results) this.#takeResult(result);
  }

  #takeDescription(nodes: ClusterNodes): void {
    this.nodes = nodes;
    this.#described?.();
    if (this.state === "opening") {
      this.state = "open";
      this.openedAt = performance.now();
      this.#owner.opened(this);
    }
    if (this.state === "open") this.#owner.learn(nodes);
  }

  #takeResult(result: CallResult): void {
    const attempt = this.#attempts.get(Number(result.id));
    if (!attempt) return; // it was aborted, or has timed out
    const absent = result.code === Code.NOT_FOUND && attempt.method === Call_Method.GET;
    if (result.more) (attempt.parts ??= []).push(result.response);
    else if (absent) this.#finish(attempt, NO_BYTES); // a GetResponse with version 0, which is cheaper than an error
    else if (result.code !== 0) this.#finish(attempt, Failure.of(result, this.address));
    else this.#finish(attempt, attempt.parts ? Buffer.concat([...attempt.parts, result.response]) : toBuffer(result.response));
  }

  /** Yields the responses of a watch or feed, and at last a Failure. */
  async *stream(
    method: DescMethod,
    request: Buffer,
    authorization: string,
    { signal, lowPriority }: Limits,
  ): AsyncGenerator<Buffer | Failure, void> {
    if (this.state !== "open" || this.channel.session.destroyed) {
      yield this.#broken("the connection has ended", true);
      return;
    }
    const rpc = this.channel.start(method, { ...this.#headers(authorization), ...(lowPriority && { "shardd-priority": "low" }) });
    rpc.stream.end(frame(request));
    this.#watches++;
    let heard = this.#heard;
    const giveUp = () => {
      rpc.cancel(`no response within ${SILENCE_MS} ms`);
      if (heard === this.#heard) this.#lose();
    };
    let silence = setTimeout(giveUp, SILENCE_MS);
    // An aborted watch may never be iterated again, so this cannot wait for the generator.
    rpc.stream.once("close", () => {
      this.#watches--;
      this.#closeIfUnused();
    });
    const stopListening = onAbort([signal], () => {
      rpc.cancel("aborted");
    });
    try {
      for await (const chunk of rpc.stream) {
        clearTimeout(silence);
        rpc.add(chunk as Buffer);
        for (let message = rpc.take(); message; message = rpc.take()) yield message;
        heard = this.#heard;
        silence = setTimeout(giveUp, SILENCE_MS);
      }
    } catch {
      // The stream has noted the cause.
    } finally {
      clearTimeout(silence);
      stopListening();
      rpc.cancel("the stream has stopped");
    }
    yield Failure.of(rpc.status(), this.address);
  }

  /** Takes no more calls, and closes once it is unused. */
  retire(): void {
    this.state = "retired";
    this.#closeIfUnused();
  }

  #lose(): void {
    const known = this.state === "retired";
    this.retire();
    if (!known) this.#owner.lost(this);
  }

  #closeIfUnused(): void {
    if (this.state !== "retired" || this.#attempts.size > 0) return;
    this.#end({ code: Code.UNAVAILABLE, message: "the connection has ended" });
    if (this.#watches === 0) this.channel.destroy();
  }

  /** Ends the shared stream, and fails its calls. */
  #end(status: Status): void {
    if (this.#ended) return;
    this.#ended = true;
    clearTimeout(this.#timer);
    this.#rpc.cancel(status.message);
    this.#described?.(status);
    // The status is that of the stream. Only its outcome says something about a call.
    const noneBegan = Failure.notDone(status);
    for (const attempt of this.#attempts.values()) this.#finish(attempt, this.#broken(status.message, noneBegan || !attempt.sent));
    this.#lose();
  }

  /** Ends all calls and watches at once. */
  close(): void {
    this.state = "retired";
    this.#end({ code: Code.UNAVAILABLE, message: "the client is closed" });
    this.channel.destroy();
  }
}
