// Decides whether a call is sent again, and which error its caller gets.
//
// Every write has a request id, so the nodes apply it at most once however often it is sent. The hard part is the error. A
// node knows only that its own attempt has written nothing, while an earlier attempt may have lost its response. So a write
// is "not done" only if the nodes have recorded that result for its id, or if each attempt was refused or never sent.

import { type DescMethod, fromBinary } from "@bufbuild/protobuf";
import * as errors from "./errors.js";
import { type ErrorInfo, ErrorInfoSchema, StatusSchema } from "./gen/status_pb.js";

/** The time after which a first attempt gives way to another node. The limit doubles, so a slow call finishes eventually. */
export const FIRST_LIMIT_MS = 2000;
/** The time for which a write may be sent again. The nodes remember its id for ten minutes. */
const REPEAT_FOR_MS = 9 * 60_000;

/** The status codes of gRPC that the client tells apart. */
export const Code = {
  UNKNOWN: 2,
  INVALID_ARGUMENT: 3,
  DEADLINE_EXCEEDED: 4,
  NOT_FOUND: 5,
  PERMISSION_DENIED: 7,
  RESOURCE_EXHAUSTED: 8,
  FAILED_PRECONDITION: 9,
  ABORTED: 10,
  OUT_OF_RANGE: 11,
  UNIMPLEMENTED: 12,
  UNAVAILABLE: 14,
  DATA_LOSS: 15,
  UNAUTHENTICATED: 16,
};
export type Code = number;

const FINAL: Partial<Record<Code, typeof errors.NotDoneError>> = {
  [Code.INVALID_ARGUMENT]: errors.InvalidError,
  [Code.FAILED_PRECONDITION]: errors.InvalidError,
  [Code.UNIMPLEMENTED]: errors.InvalidError,
  [Code.ABORTED]: errors.ConflictError,
  [Code.OUT_OF_RANGE]: errors.HistoryLostError,
  [Code.DATA_LOSS]: errors.ArchiveDamagedError,
  [Code.PERMISSION_DENIED]: errors.DeniedError,
  [Code.UNAUTHENTICATED]: errors.DeniedError,
};

/** The status of a call or stream. */
export interface Status {
  code: Code;
  message: string;
  /** An encoded google.rpc.Status. */
  details?: Uint8Array;
  /** This node cannot serve the client at all, but another one may. */
  onlyHere?: boolean;
}

/** What one attempt has ended with. */
export class Failure {
  /** This attempt has written nothing. */
  refused = false;
  /** No attempt has written anything. */
  settled = false;
  needsTime = false;
  /** See Status. */
  onlyHere = false;

  /** @param final Another attempt would fail in the same way. */
  constructor(
    readonly error: unknown,
    readonly final = false,
  ) {}

  static notDone({ details }: Status): boolean {
    return outcomeIn(details)?.reason === "NOT_DONE";
  }

  static of({ code, message, details, onlyHere = false }: Status, address: string): Failure {
    const info = outcomeIn(details);
    const { step, version } = info?.metadata ?? {};
    const FinalError = FINAL[code];
    let failure: Failure;
    if (step && version) {
      failure = new Failure(new errors.ConditionFailedError(message, Number(step), BigInt(version)), true);
    } else if (FinalError) {
      failure = new Failure(new FinalError(message), !onlyHere);
    } else {
      const PassingError = code === Code.RESOURCE_EXHAUSTED ? errors.OverloadedError : errors.UnavailableError;
      failure = new Failure(new PassingError(`${address}: ${message}`));
    }
    const fromNode = info !== undefined || failure.final;
    failure.onlyHere = onlyHere;
    failure.refused = fromNode && code !== Code.UNKNOWN;
    failure.settled = failure.final && info?.reason === "NOT_DONE" && FinalError !== errors.DeniedError;
    failure.needsTime = fromNode || code === Code.DEADLINE_EXCEEDED;
    return failure;
  }
}

/** Returns a node's ErrorInfo. The statuses that gRPC itself makes have none. */
function outcomeIn(encoded: Uint8Array | undefined): ErrorInfo | undefined {
  if (!encoded) return undefined;
  return fromBinary(StatusSchema, encoded)
    .details.filter((detail) => detail.typeUrl.endsWith("/google.rpc.ErrorInfo"))
    .map((detail) => fromBinary(ErrorInfoSchema, detail.value))
    .find((info) => info.domain === "shardd");
}

/** The write behind each OutcomeUnknownError. It is not a property, or a logged error would show the data. */
export const unsettled = new WeakMap<errors.OutcomeUnknownError, Write>();

/** An encoded request with an id, and what is known about its attempts. */
export class Write {
  maybeDone = false;
  // The monotonic clock may stop while the machine sleeps, and the other one may be set back.
  readonly #began = performance.now();
  readonly #beganDate = Date.now();

  constructor(
    readonly method: DescMethod,
    readonly payload: Buffer,
    readonly lowPriority: boolean | undefined,
  ) {}

  timeLeft(): number {
    return REPEAT_FOR_MS - Math.max(performance.now() - this.#began, Date.now() - this.#beganDate);
  }

  error({ error: cause, settled }: Failure): unknown {
    if (settled || !this.maybeDone) return cause;
    const why = cause instanceof Error ? cause.message : "it was aborted";
    const unknown = new errors.OutcomeUnknownError(`the write may have happened, or may still happen: ${why}`, { cause });
    unsettled.set(unknown, this);
    return unknown;
  }
}

/** Returns the milliseconds to wait after so many failures in a row: exponential backoff with full jitter. */
export function pause(failures: number): number {
  return Math.random() * Math.min(1000, 5 * 2 ** failures);
}
