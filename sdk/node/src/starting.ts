import type { BatchStep } from "./gen/kv_pb.js";
import { Span } from "./span.js";
import { toBuffer } from "./values.js";

/** The fields of a request that name the keys to write. */
export interface WriteRequest {
  key?: Uint8Array;
  steps?: readonly BatchStep[];
}

/**
 * The watches that a program has asked for, but that the nodes have not begun yet. watch() cannot wait, because it returns no
 * promise. So the client's later writes to those keys wait instead, or the watch could miss them.
 */
export class StartingWatches {
  readonly #spans = new Map<Promise<void>, Span>();

  /** @param begun It must not reject. */
  add(span: Span, begun: Promise<void>): void {
    this.#spans.set(begun, span);
    void begun.then(() => this.#spans.delete(begun));
  }

  /** Returns what a write must wait for, if anything. */
  before({ key, steps = [] }: WriteRequest): Promise<unknown> | undefined {
    if (this.#spans.size === 0) return undefined;
    const written = key ? [Span.ofKey(toBuffer(key))] : steps.flatMap(writtenBy);
    const watches = [...this.#spans].filter(([, watched]) => written.some((span) => !watched.narrow(span).empty));
    return watches.length > 0 ? Promise.all(watches.map(([begun]) => begun)) : undefined;
  }
}

function writtenBy({ step }: BatchStep): Span[] {
  switch (step.case) {
    case "put":
    case "delete":
    case "modify":
    case "indexStamped":
      return [Span.ofKey(toBuffer(step.value.key))];
    case "putStamped":
      return [Span.ofPrefix(toBuffer(step.value.prefix))];
    case "deleteRange":
      return [Span.ofBounds(step.value)];
    default:
      return [];
  }
}
