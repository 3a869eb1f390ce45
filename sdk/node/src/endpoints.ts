// Chooses the node that gets the client's calls.

import { Connection, type Owner } from "./connection.js";
import type { ClusterNodes, Seen } from "./gen/calls_pb.js";
import { Channel } from "./grpc.js";
import type { Tls } from "./tls.js";

/** The mean time between two looks at another node. */
const COMPARE_EVERY_MS = 20_000;
/** The least time between two moves away from a node that responds, and between two searches. Each costs new connections. */
const SETTLE_MS = 1000;
/** The number of addresses that one search tries. */
const SEARCH_WIDTH = 3;

interface Endpoint {
  readonly address: string;
  /** The program has named it. */
  readonly given: boolean;
  /** The last connection to it has opened, and was not lost. */
  reached: boolean;
  /** Counts its connections, so that each begins with another address of its name. */
  turn: number;
  opening?: Connection | undefined;
}

export function isAddress(address: string): boolean {
  return /^[^/@?#]+:\d+$/.test(address) && URL.canParse(`http://${address}`);
}

/**
 * All calls go to one node, and after a failure to the next.
 *
 * The nodes name each other's addresses, but a client behind a proxy or a forwarded port may be unable to reach these. So no
 * call waits for an address that the client has only heard of. A connection in the background, a probe, must reach it first.
 *
 * Failover alone gathers the clients on the nodes that have run longest, and a random choice leaves one of three nodes with
 * under a fifth of 60 clients once in 40 times. So a client now and then probes another node, and moves if that one has fewer
 * clients. Both counts include the client, so each move makes the spread more even, and the moves end.
 */
export class Endpoints implements Owner {
  cluster: string | undefined;
  seen: Seen | undefined;
  readonly #all = new Map<string, Endpoint>();
  readonly #tls: Tls | undefined;
  readonly #discover: boolean;
  readonly #authorization: string | (() => Promise<string>);
  readonly #connections = new Set<Connection>();
  #at: Endpoint;
  /** The connection to #at, unless the client has just moved there. */
  #current: Connection | undefined;
  #live: string[] = [];
  /** The endpoints that this round of comparisons has yet to probe. */
  #round: Endpoint[] = [];
  #timer: NodeJS.Timeout | undefined;
  #searchedAt = -Infinity;
  #closed = false;

  constructor(addresses: readonly string[], tls: Tls | undefined, discover: boolean, authorization: string | (() => Promise<string>)) {
    this.#tls = tls;
    this.#discover = discover;
    this.#authorization = authorization;
    for (const address of addresses) this.#add(address, true);
    this.#at = shuffled(this.#all.values())[0] as Endpoint;
  }

  #add(address: string, given: boolean): void {
    if (!this.#all.has(address)) this.#all.set(address, { address, given, reached: false, turn: Math.floor(Math.random() * 2 ** 16) });
  }

  /** Returns the endpoints that calls may wait for. */
  rotation(): Endpoint[] {
    return [...this.#all.values()].filter((endpoint) => endpoint.given || endpoint.reached || endpoint === this.#at);
  }

  /** Returns the connection for the next call, which may still be opening. */
  current(authorization: string): Connection {
    if (!this.#timer) this.#tendAfter(COMPARE_EVERY_MS);
    if (!this.#current || this.#current.state === "retired") this.#current = this.#dial(this.#at, authorization);
    return this.#current;
  }

  #dial(endpoint: Endpoint, authorization: string): Connection {
    if (endpoint.opening?.state === "opening") return endpoint.opening;
    const channel = new Channel(endpoint.address, this.#tls, endpoint.turn++);
    const connection = new Connection(endpoint.address, channel, this, authorization);
    this.#connections.add(connection);
    channel.session.once("close", () => this.#connections.delete(connection));
    return (endpoint.opening = connection);
  }

  opened(connection: Connection): void {
    const endpoint = this.#all.get(connection.address);
    if (endpoint) endpoint.reached = true;
    const current = this.#current;
    const better = current === connection || current?.state !== "open" || hasFewerClients(connection, current);
    if (!endpoint || !better) {
      connection.retire();
      return;
    }
    this.#at = endpoint;
    this.#current = connection;
    if (current !== connection) current?.retire();
  }

  learn({ nodes }: ClusterNodes): void {
    if (!this.#discover) return;
    this.#live = nodes.map((node) => node.address).filter(isAddress);
    for (const address of this.#live) this.#add(address, false);
  }

  lost(connection: Connection): void {
    const { address } = connection;
    const endpoint = this.#all.get(address);
    if (endpoint) endpoint.reached = false;
    if (connection === this.#current) {
      this.#moveOn();
      // An idle client that hears of no new nodes would be stranded once all that it knows are replaced.
      if (connection.nodes) this.#tendAfter(SETTLE_MS);
    }
    // A node that is cut off names no others. So an address is forgotten only if it is also out of reach.
    if (endpoint && !endpoint.given && !this.#live.includes(address) && endpoint !== this.#at) this.#all.delete(address);
  }

  /** Moves on after a call has failed in a way that another node may not. */
  failed(connection: Connection): void {
    if (connection !== this.#current) return;
    if (connection.state === "open") {
      if (performance.now() - connection.openedAt < SETTLE_MS) return;
      connection.retire();
    }
    // One that is still opening goes on, because the caller's timeout may be shorter than any handshake.
    this.#moveOn();
  }

  #moveOn(): void {
    const rotation = this.rotation();
    this.#at = rotation[(rotation.indexOf(this.#at) + 1) % rotation.length] as Endpoint;
    this.#current = undefined;
    if (performance.now() - this.#searchedAt < SETTLE_MS) return;
    this.#searchedAt = performance.now();
    const unproven = shuffled(this.#all.values()).filter((endpoint) => !rotation.includes(endpoint));
    if (unproven.length === 0) return;
    void this.#inBackground((authorization) => {
      for (const endpoint of unproven.slice(0, SEARCH_WIDTH)) this.#dial(endpoint, authorization);
    });
  }

  /** Retires a connection if the certificate files have changed since it was opened, and reports whether they have. */
  retireIfOutdated(connection: Connection): boolean {
    if (connection.channel.context === this.#tls?.load()) return false;
    connection.retire();
    return true;
  }

  #tendAfter(meanMs: number): void {
    clearTimeout(this.#timer);
    if (this.#closed || !this.#discover) return;
    this.#timer = setTimeout(
      () => {
        this.#tendAfter(COMPARE_EVERY_MS);
        void this.#inBackground((authorization) => this.#tend(authorization));
      },
      meanMs * (0.5 + Math.random()),
    ).unref();
  }

  /** Connects an idle client again, or compares its node with another. */
  async #tend(authorization: string): Promise<void> {
    if (this.#current) this.retireIfOutdated(this.#current);
    for (let left = this.rotation().length; left > 0 && !this.#closed; left--) {
      if (!(await this.current(authorization).opening)) break;
    }
    const current = this.#current;
    if (current?.state !== "open" || performance.now() - current.openedAt < SETTLE_MS) return;
    await current.describe(authorization);
    // The current address counts as another if it is not the node's own. It may be a load balancer, or a name of several nodes.
    const own = current.nodes?.nodes.find((node) => node.id === current.nodes?.nodeId)?.address;
    const isOther = (endpoint: Endpoint) => endpoint.address !== own && this.#all.has(endpoint.address);
    this.#round = this.#round.filter(isOther);
    if (this.#round.length === 0) this.#round = shuffled(this.#all.values()).filter(isOther);
    const other = this.#round.pop();
    if (other && !this.#closed) this.#dial(other, authorization);
  }

  async #inBackground(work: (authorization: string) => unknown): Promise<void> {
    try {
      const authorization = await (typeof this.#authorization === "string" ? this.#authorization : this.#authorization());
      if (!this.#closed) await work(authorization);
    } catch {
      // The function for tokens has failed, which the next call reports.
    }
  }

  close(): void {
    this.#closed = true;
    clearTimeout(this.#timer);
    for (const connection of this.#connections) connection.close();
  }
}

/** Reports whether a connection leads to a live node with fewer clients than the current one. */
function hasFewerClients({ nodes: other }: Connection, { nodes: current }: Connection): boolean {
  if (!other || !current || other.nodeId === current.nodeId) return false;
  return other.clients < current.clients && current.nodes.some((node) => node.id === other.nodeId);
}

function shuffled<T>(items: Iterable<T>): T[] {
  const ranked = Array.from(items, (item) => ({ item, rank: Math.random() }));
  return ranked.sort((a, b) => a.rank - b.rank).map(({ item }) => item);
}
