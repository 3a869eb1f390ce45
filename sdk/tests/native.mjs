// What only Node.js has. test_node.py runs this file with the address of an empty cluster, and the file of any CA.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createRequire } from "node:module";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { connect, InvalidError, LockLostError, OutcomeUnknownError } from "shardd";

// The client stays open, so the process ends only if an idle client lets it.
const db = connect(process.argv[2], { timeoutMs: 60_000 });
const reason = new Error("enough");
const isReason = (error) => error === reason;

function abortable() {
  const stop = new AbortController();
  return { signal: stop.signal, abort: () => stop.abort(reason) };
}

test("CommonJS can require the package", () => {
  assert.equal(createRequire(import.meta.url)("shardd").connect, connect);
});

test("values that would change on the way are refused", async () => {
  await assert.rejects(db.put("k/a", "x", { ifVersion: undefined }), TypeError);
  await assert.rejects(db.put("k/a", "x", { ifVersion: 1 }), TypeError);
  await assert.rejects(db.put("k/a", "x", AbortSignal.abort()), TypeError);
  await assert.rejects(db.put("k/a", "\ud800"), TypeError);
  await assert.rejects(db.add("k/a", 2 ** 53), TypeError);
  assert.throws(() => db.range("k/", undefined), TypeError);
  assert.equal(await db.get("k/a"), undefined);
});

test("the stack of an error shows the caller", async function caller() {
  try {
    await db.put("", "x");
    assert.fail();
  } catch (error) {
    assert.match(error.stack, /^InvalidError.*caller/s);
  }
});

test("a caller may reuse its buffers", async () => {
  const buffer = Buffer.from("k/b");
  const batch = db.batch().put(buffer, buffer);
  buffer.fill(0);
  await batch.commit();
  assert.equal(String(await db.get("k/b")), "k/b");
});

test("calls in one message do not share failures or signals", async () => {
  const keys = Array.from({ length: 1500 }, (_, i) => `k/${i}`);
  await keys.reduce((batch, key) => batch.put(key, key), db.batch()).commit();
  const { signal } = new AbortController();
  const values = await Promise.all(["absent", ...keys].map((key) => db.get(key, { signal })));
  assert.deepEqual(values.map(String), ["undefined", ...keys]);

  const stop = new AbortController();
  const gets = Promise.allSettled([db.get("k/1", { signal: stop.signal }), db.get(""), db.get("k/2")]);
  stop.abort(reason);
  const [aborted, invalid, valid] = await gets;
  assert.deepEqual([aborted.reason, invalid.reason.constructor, String(valid.value)], [reason, InvalidError, "k/2"]);
});

/** Each turn lets the client advance a little. The first ones end before any I/O. */
async function turns(count) {
  for (let i = 0; i < count; i++) await (i < 3 ? undefined : setImmediate());
}

test("wherever a write is aborted, it is not done, or says that it may be", async () => {
  const writes = {
    add: (client, key, signal) => client.add(key, 1, { signal }),
    update: (client, key, signal) => client.update(async (tx) => void tx.add(key, (await tx.get(key)) ? 2 : 1), { signal }),
  };
  for (const [name, write] of Object.entries(writes)) {
    const outcomes = new Set();
    for (let count = 0; !outcomes.has("done"); count += 1 + (count >> 2)) {
      const key = `k/${name}/${count}`;
      using fresh = connect(process.argv[2], { timeoutMs: 60_000 }); // it is aborted while it connects
      for (const [client, own] of [[db, key], [fresh, `${key}/fresh`]]) {
        const { signal, abort } = abortable();
        const ended = write(client, own, signal).then(() => undefined, (error) => error);
        await turns(count);
        abort();
        const error = await ended;
        if (error instanceof OutcomeUnknownError) await db.retry(error);
        assert.ok([undefined, reason].includes(error instanceof OutcomeUnknownError ? error.cause : error), error);
        assert.equal((await db.get(own))?.toString(), error === reason ? undefined : "1");
        if (client === fresh) outcomes.add(error ? "aborted" : "done");
      }
    }
    assert.ok(outcomes.has("aborted"));
  }
});

test("wherever the wait for a lock is aborted, the lock is free afterwards", async () => {
  for (let count = 0, lock; !lock; count += 1 + (count >> 2)) {
    const { signal, abort } = abortable();
    const locking = db.lock("k/aborted", { signal, ttlMs: 60_000 }).catch((error) => assert.equal(error.cause ?? error, reason));
    await turns(count);
    abort();
    lock = await locking;
    await lock?.release();
    assert.equal(await db.get("k/aborted"), undefined);
  }
});

test("a transaction with a read in flight writes nothing", async () => {
  const forgotten = [];
  const credits = [
    async (tx) => tx.put("k/credit", String(await tx.get("k/credit"))),
    async (tx) => tx.put("k/credit", String((await Array.fromAsync(tx.scan(db.key("k/credit")))).length)),
  ];
  for (const credit of credits) {
    for (const debit of [(tx) => tx.put("k/debit", "1"), () => undefined]) {
      const transfer = (tx) => {
        debit(tx);
        forgotten.push(credit(tx).catch(() => undefined));
      };
      await assert.rejects(db.update(transfer), /^InvalidError.*in flight/);
    }
  }
  await Promise.all(forgotten);
  assert.deepEqual(await db.getRows(["k/debit", "k/credit"]), [undefined, undefined]);
});

test("the nodes keep a reader that never lets a timer run", async () => {
  const list = ["views", "list", "--output=json", `--endpoints=${process.argv[2]}`];
  const readers = () => JSON.parse(execFileSync(`${process.env.SDK_BIN}/shardctl`, list)).map((reader) => JSON.stringify(reader.id));
  await Array.from({ length: 900 }).reduce((batch, _, i) => batch.put(`k/busy/${i}`, ""), db.batch()).commit();
  using client = connect(process.argv[2], { timeoutMs: 60_000 });
  const before = readers();
  const listed = () => readers().filter((id) => !before.includes(id)).length;
  const begin = () => client.prefix("k/busy/").begin();

  // The first ten readers of a second are registered from their start, and the next one by its loop.
  const open = await Promise.all(Array.from({ length: 11 }, begin));
  let all = false;
  for await (const { key } of open.at(-1).scan()) if ((all = key && listed() === open.length)) break;
  assert.ok(all);
  for (const tx of open) tx.rollback();
});

test("the end of a block frees what it can, and throws nothing", async () => {
  await using lock = await db.lock("k/lost");
  await db.batch().ifHeld(lock).delete("k/lost").commit();
});

test("a watch from now sees a write of the same tick, and may end at any time", async () => {
  const events = db.key("k/watched").watch({ now: true });
  await db.put("k/watched", "1");
  for await (const event of events) if (event.kind === "put") break;
  const unread = db.watch({ now: true });
  const next = unread.next();
  await unread.return();
  assert.equal((await next).done, true);
  db.watch({ now: true }); // nobody iterates or closes it, and the process still ends
});

test("a hook that throws changes no result", async () => {
  const fail = () => assert.fail("hook");
  for (const onCall of [fail, () => fail]) {
    using hooked = connect(process.argv[2], { timeoutMs: 60_000, onCall });
    const warned = once(process, "warning");
    assert.ok((await hooked.put("k/hooked", "1")) > 0n);
    assert.match((await warned)[0].message, /onCall.*hook/);
  }
});

test("a function for tokens that hangs does not outlast a signal or timeout", async () => {
  using hanging = connect(process.argv[2], { caFile: process.argv[3], token: () => new Promise(() => undefined) });
  await assert.rejects(hanging.put("k/a", "x", { timeoutMs: 10 }), /^UnavailableError.*tokens/);
  await assert.rejects(hanging.get("k/a", { signal: AbortSignal.timeout(10) }), { name: "TimeoutError" });
});

test("a signal ends a watch, a scan and the wait for a lock", async () => {
  for (const iterate of [(signal) => db.watch({ now: true, signal }), (signal) => db.scan({ signal })]) {
    const stop = new AbortController();
    const iterator = iterate(stop.signal);
    await iterator.next();
    const next = iterator.next();
    stop.abort(reason);
    await assert.rejects(Promise.all([next, iterator.next()]), isReason);
  }
  const lock = await db.lock("k/lock");
  await assert.rejects(db.lock("k/lock", { signal: AbortSignal.timeout(500) }), (error) => (error.cause ?? error).name === "TimeoutError");
  await lock[Symbol.asyncDispose]();
  assert.ok(lock.signal.reason instanceof LockLostError);
});
