/** The base class of all errors. Each one is a NotDoneError or an OutcomeUnknownError. */
export class ShardError extends Error {}

/** A write may have happened, or may still happen. Pass this error to DB.retry to settle it. */
export class OutcomeUnknownError extends ShardError {}

/** The call has written nothing, and will write nothing later. */
export class NotDoneError extends ShardError {}

/** A condition did not hold. */
export class ConditionFailedError extends NotDoneError {
  /**
   * @param step The index of the condition among the steps of a batch or transaction.
   * @param version The version that the key had, or 0 if it was absent.
   */
  constructor(
    message: string,
    readonly step: number,
    readonly version: bigint,
  ) {
    super(message);
  }
}

/** Another writer has changed something that the transaction read. Run it again. */
export class ConflictError extends NotDoneError {}

/** The nodes no longer have the rows or changes that a transaction, scan, watch or feed needs. Start again. */
export class HistoryLostError extends NotDoneError {}

/** No node could serve the call before its timeout. */
export class UnavailableError extends NotDoneError {}

/** The cluster was too busy or too full to accept the call before its timeout. */
export class OverloadedError extends NotDoneError {}

/** The cluster does not accept the credentials, or they do not allow the call. */
export class DeniedError extends NotDoneError {}

/** The call breaks a rule or a limit, which the message names. Retrying does not help. */
export class InvalidError extends NotDoneError {}

/** A file that a feed needs is missing or damaged. */
export class ArchiveDamagedError extends NotDoneError {}

/** The client is closed. */
export class ClosedError extends NotDoneError {}

/** Another holder has the lock. */
export class LockHeldError extends NotDoneError {}

/** The lock has expired or was released. Another holder may have it now. */
export class LockLostError extends NotDoneError {}

// A minifier renames classes, but not the keys of an object.
const classes = {
  ShardError,
  OutcomeUnknownError,
  NotDoneError,
  ConditionFailedError,
  ConflictError,
  HistoryLostError,
  UnavailableError,
  OverloadedError,
  DeniedError,
  InvalidError,
  ArchiveDamagedError,
  ClosedError,
  LockHeldError,
  LockLostError,
};
for (const [name, { prototype }] of Object.entries(classes)) prototype.name = name;
