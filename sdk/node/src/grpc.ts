// gRPC on Node.js's own HTTP/2.
//
// The client needs little of gRPC: it fails over and retries by itself, and uses no compression. With the library grpc-js in
// place of this file, 64 concurrent callers made 27 % fewer puts and 44 % fewer gets.

import { lookup } from "node:dns";
import { type ClientHttp2Session, type ClientHttp2Stream, connect, constants, type IncomingHttpHeaders } from "node:http2";
import { connect as connectTcp, type LookupFunction, type Socket } from "node:net";
import { unescape } from "node:querystring";
import { connect as connectTls, type SecureContext } from "node:tls";
import type { DescMethod } from "@bufbuild/protobuf";
import { Code, type Status } from "./retry.js";
import type { Tls } from "./tls.js";

export type Headers = Record<string, string>;

/** Each message follows a byte for compression, which is not used, and its length. */
const PREFIX_SIZE = 5;
/** The flow-control window of a stream. The default of 64 KiB would need many round trips for a page of a scan. */
const WINDOW = 2 << 20;
/** The alerts of a node that does not accept the client's certificate. */
const REFUSED_CERTIFICATE = /^ERR_SSL_.*ALERT_(UNKNOWN_CA|BAD_CERTIFICATE|CERTIFICATE_\w+)$/;

/** One HTTP/2 connection. Once it is established, it does not keep the process alive. */
export class Channel {
  /** The certificates with which it was opened. */
  readonly context: SecureContext | undefined;
  readonly session: ClientHttp2Session;
  readonly #socket: Socket;

  /** @param turn If the name has several addresses, this chooses the one to begin with. */
  constructor(address: string, tls: Tls | undefined, turn: number) {
    const colon = address.lastIndexOf(":");
    const host = address.slice(0, colon).replace(/^\[(.*)]$/, "$1");
    const target = { host, port: Number(address.slice(colon + 1)), lookup: lookupFrom(turn), autoSelectFamily: true };
    const secure = tls?.options(host);
    this.context = secure?.secureContext;
    this.#socket = (secure ? connectTls({ ...target, ...secure }) : connectTcp(target)).unref();
    const session = connect(`${tls ? "https" : "http"}://${address}`, {
      createConnection: () => this.#socket,
      settings: { enablePush: false, initialWindowSize: WINDOW },
      maxSessionMemory: 2 ** 20, // in MiB; the callers decide how much is in flight
    });
    session.once("connect", () => {
      if (!session.destroyed) session.setLocalWindowSize(8 * WINDOW);
    });
    session.on("error", () => undefined); // its streams report it
    this.session = session;
  }

  start(method: DescMethod, headers: Headers): Rpc {
    const path = `/${method.parent.typeName}/${method.name}`;
    const all = { ":method": "POST", ":path": path, "content-type": "application/grpc", te: "trailers", ...headers };
    return new Rpc(this.session.request(all));
  }

  destroy(): void {
    this.session.destroy();
    this.#socket.destroy(); // the session would wait until the socket has connected and sent everything
  }
}

function lookupFrom(turn: number): LookupFunction {
  return (host, options, done) => {
    lookup(host, { ...options, all: true }, (error, all) => {
      if (error) {
        done(error, []);
        return;
      }
      all.sort((a, b) => a.address.localeCompare(b.address));
      done(null, [...all.splice(turn % all.length), ...all]);
    });
  };
}

/** Returns a message as it is sent. */
export function frame(message: Uint8Array): Buffer {
  const framed = Buffer.allocUnsafe(PREFIX_SIZE + message.length);
  framed.writeUInt8(0);
  framed.writeUInt32BE(message.length, 1);
  framed.set(message, PREFIX_SIZE);
  return framed;
}

/** One gRPC stream: it collects the messages of the response, and its status. */
export class Rpc {
  /** The trailers of the response. An error without a message has them in its headers. */
  #trailers: IncomingHttpHeaders = {};
  #chunks: Buffer[] = [];
  #size = 0;
  #cause: Status | undefined;

  constructor(readonly stream: ClientHttp2Stream) {
    stream.on("response", (headers) => (this.#trailers = headers));
    stream.on("trailers", (trailers: IncomingHttpHeaders) => (this.#trailers = trailers));
    stream.on("error", (error: Error) => (this.#cause ??= statusOf(error)));
  }

  cancel(why: string): void {
    this.#cause ??= { code: Code.UNAVAILABLE, message: why };
    this.stream.close(constants.NGHTTP2_CANCEL);
    this.stream.destroy(); // close alone waits until the request is sent
  }

  add(chunk: Buffer): void {
    this.#chunks.push(chunk);
    this.#size += chunk.length;
  }

  /** Returns the next message if all of it has arrived. */
  take(): Buffer | undefined {
    if (this.#size < PREFIX_SIZE) return undefined;
    const end = PREFIX_SIZE + this.#first(PREFIX_SIZE).readUInt32BE(1);
    if (this.#size < end) return undefined;
    const first = this.#first(end);
    if (first.length === end) this.#chunks.shift();
    else this.#chunks[0] = first.subarray(end);
    this.#size -= end;
    return first.subarray(PREFIX_SIZE, end);
  }

  /** Returns the first chunk, after joining all chunks if it is shorter than size. */
  #first(size: number): Buffer {
    if ((this.#chunks[0] as Buffer).length < size) this.#chunks = [Buffer.concat(this.#chunks)];
    return this.#chunks[0] as Buffer;
  }

  /** Returns why the stream has ended. The client's streams are endless, so every end is an error. */
  status(): Status {
    const trailers = this.#trailers as Partial<Headers>;
    const code = Number(trailers["grpc-status"] ?? 0);
    if (code !== 0) {
      const details = Buffer.from(trailers["grpc-status-details-bin"] ?? "", "base64");
      return { code, message: unescape(trailers["grpc-message"] ?? ""), details };
    }
    const http = Number(trailers[":status"] ?? 200);
    if (http !== 200) return { code: Code.UNAVAILABLE, message: `HTTP status ${http}` };
    return this.#cause ?? { code: Code.UNAVAILABLE, message: "the stream has stopped" };
  }
}

function statusOf(error: Error): Status {
  const { code = "" } = (error.cause ?? error) as NodeJS.ErrnoException;
  if (!REFUSED_CERTIFICATE.test(code)) return { code: Code.UNAVAILABLE, message: error.message };
  const message = "the node refuses the client's certificate: it is missing, revoked, expired or signed by another CA";
  return { code: Code.UNAUTHENTICATED, message, onlyHere: true };
}
