// Makes the calls of bench/peers/features_packages.go, which describes the protocol. The arguments are the package and the endpoints.

import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { Etcd3, Range } from "etcd3";
import { connect } from "shardd";
import { Queue } from "./jobs.mjs";

const [name, ...endpoints] = process.argv.slice(2);
const text = Buffer.from(randomBytes(1 << 20).toString("base64"));
const valueOf = (length) => text.subarray(0, length);

function sharddCalls() {
  const db = connect(endpoints);
  return {
    get: async (key) => (await db.get(key)).length,
    multi_get: async (keys) => (await db.getRows(keys)).filter(Boolean).length,
    async scan(start, end, reverse) {
      let rows = 0;
      for await (const row of db.range(start, end).scan({ reverse })) rows += Number(row.value.length > 0);
      return rows;
    },
    count: async (prefix) => (await db.prefix(prefix).count()).rows,
    estimate: (prefix) => db.prefix(prefix).estimate(),
    put: (key, length) => db.put(key, valueOf(length)),
    put_for: (key, length, seconds) => db.put(key, valueOf(length), { ttlMs: 1000 * seconds }),
    create: (key, length) => db.put(key, valueOf(length), { ifVersion: 0n }),
    delete: (key) => db.delete(key),
    delete_prefix: (prefix) => db.prefix(prefix).deleteAll(),
    batch: (keys, length) => keys.reduce((batch, key) => batch.put(key, valueOf(length)), db.batch()).commit(),
    add: (key) => db.add(key, 1),
    update: (keys, length) =>
      db.update(async (tx) => {
        for (const key of keys) {
          await tx.get(key);
          tx.put(key, valueOf(length));
        }
      }),
    put_and_add: (key, length, counter) => db.update((tx) => void tx.put(key, valueOf(length)).add(counter, 1)),
    work: async (prefix) => Number(await new Queue(db, prefix).work(() => undefined)),
    view: (keys) =>
      db.read(async (tx) => {
        for (const key of keys) await tx.get(key);
      }),
    async watch(prefix, report, signal) {
      for await (const { kind } of db.prefix(prefix).watch({ now: true, signal })) {
        if (kind === "mark" || kind === "put") report(Number(kind === "put"));
      }
    },
    async connect(key) {
      const own = connect(endpoints);
      const value = await own.get(key);
      own.close();
      return value.length;
    },
  };
}

function etcd3Calls() {
  const etcd = new Etcd3({ hosts: endpoints });
  // The package's default isolation never commits a write to a row that is younger than another one that it has read.
  const SERIALIZABLE = 1;
  // It also reads at the revision of one member from another one, which may not have reached that yet.
  const transact = (body) =>
    etcd
      .stm({ retries: Infinity, isolation: SERIALIZABLE })
      .transact(body)
      .catch((error) => (error.message.includes("future revision") ? transact(body) : Promise.reject(error)));
  const together = async (builders) => etcd.kv.txn({ success: await Promise.all(builders.map((builder) => builder.op())) });
  return {
    get: async (key) => (await etcd.get(key).buffer()).length,
    multi_get: async (keys) => (await together(keys.map((key) => etcd.get(key)))).responses.filter((r) => r.response_range.kvs[0]).length,
    async scan(start, end, reverse) {
      const range = etcd.getAll().inRange(new Range(start, end));
      return (await (reverse ? range.sort("Key", "Descend") : range).exec()).kvs.length;
    },
    count: (prefix) => etcd.getAll().prefix(prefix).count(),
    put: (key, length) => etcd.put(key).value(valueOf(length)).exec(),
    async put_for(key, length, seconds) {
      const { ID } = await etcd.leaseClient.leaseGrant({ TTL: seconds });
      await etcd.put(key).value(valueOf(length)).lease(ID).exec();
    },
    async create(key, length) {
      const { succeeded } = await etcd.if(key, "Create", "==", 0).then(etcd.put(key).value(valueOf(length))).commit();
      if (!succeeded) throw new Error("a new key exists already");
    },
    delete: (key) => etcd.delete().key(key).exec(),
    delete_prefix: (prefix) => etcd.delete().prefix(prefix).exec(),
    batch: (keys, length) => together(keys.map((key) => etcd.put(key).value(valueOf(length)))),
    add: (key) => transact(async (tx) => tx.put(key).value(((await tx.get(key).number()) ?? 0) + 1).exec()),
    update: (keys, length) =>
      transact(async (tx) => {
        for (const key of keys) {
          await tx.get(key).buffer();
          await tx.put(key).value(valueOf(length)).exec();
        }
      }),
    async view([first, ...others]) {
      const { header } = await etcd.get(first).exec();
      for (const key of others) await etcd.get(key).revision(header.revision).serializable(true).exec();
    },
    async watch(prefix, report, signal) {
      const cancelled = once(signal, "abort");
      const watcher = await etcd.watch().prefix(prefix).create();
      watcher.on("put", () => report(1));
      report(0);
      await cancelled;
      await watcher.cancel();
    },
    async connect(key) {
      const own = new Etcd3({ hosts: endpoints });
      const value = await own.get(key).buffer();
      own.close();
      return value.length;
    },
  };
}

const calls = { shardd: sharddCalls, etcd3: etcd3Calls }[name]();
const watches = new Map();

async function serve([id, method, ...args]) {
  const respond = (count, problem = "") => process.stdout.write(JSON.stringify([id, count, problem]) + "\n");
  if (method === "cancel") {
    watches.get(id)?.abort();
    watches.delete(id);
    return;
  }
  if (method === "watch") args.push(respond, watches.set(id, new AbortController()).get(id).signal);
  try {
    const result = await calls[method](...args);
    respond(typeof result === "number" ? result : 0);
  } catch (error) {
    respond(0, String(error));
  }
}

for await (const line of createInterface(process.stdin)) serve(JSON.parse(line));
process.exit();
