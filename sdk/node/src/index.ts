/**
 * The client for Shardd, a sharded and transactional key-value store.
 *
 *     const db = connect("127.0.0.1:7400");
 *     await db.put("greeting", "hello");
 *     console.log(String(await db.get("greeting")));
 *
 * @module
 */

// TypeScript 7 loads Node.js's types only if a file or the user's configuration asks for them.
/// <reference types="node" preserve="true" />

export type { Batch, DeleteAllOptions, PutOptions, Stamped, TtlOptions } from "./batch.js";
export { connect } from "./db.js";
export type { BeginOptions, ChangesOptions, ConnectOptions, DB, Range, VersionOptions, WatchOptions } from "./db.js";
export * from "./errors.js";
export type { OnCall } from "./hook.js";
export type { Lock, LockOptions } from "./lock.js";
export type { Event } from "./streams.js";
export type { Transaction } from "./transaction.js";
export { UNCOMMITTED } from "./values.js";
export type { Call, CallOptions, Committed, Count, Data, Operation, ReadOptions, Row, ScanOptions } from "./values.js";
