// Runs the turns of run.py in Node.js: for each line of JSON with a turn, it prints one with the result.

import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";
import { Etcd3 } from "etcd3";
import { connect } from "shardd";

const [address, etcdAddress, api] = process.argv.slice(2);
const value = Buffer.alloc(100, "v");
const db = connect(address, { discover: false }); // it stays at the leader
const etcd = new Etcd3({ hosts: etcdAddress });
const { KVService } = grpc.loadPackageDefinition(loadSync("shardd/v1/kv.proto", { includeDirs: [api], longs: String })).shardd.v1;
const stub = new KVService(address, grpc.credentials.createInsecure());

const bare = (method, request) =>
  new Promise((resolve, reject) => stub[method](request, (error, response) => (error ? reject(error) : resolve(response))));

const calls = {
  package: { get: (key) => db.get(key), put: (key) => db.put(key, value) },
  bare: { get: (key) => bare("Get", { key: Buffer.from(key) }), put: (key) => bare("Put", { key: Buffer.from(key), value }) },
  "bare with id": { put: (key) => bare("Put", { key: Buffer.from(key), value, requestId: randomUUID() }) },
  etcd3: { get: (key) => etcd.get(key).buffer(), put: (key) => etcd.put(key).value(value).exec() },
};

for await (const line of createInterface(process.stdin)) {
  const { client, operation, concurrency, seconds, keys } = JSON.parse(line);
  const call = calls[client][operation];
  const [began, cpu] = [performance.now(), process.cpuUsage()];
  let count = 0;
  async function work() {
    while (performance.now() < began + 1000 * seconds || (operation === "put" && count < keys && seconds === 0)) {
      if (!(await call(`key/${count++ % keys}`))) throw new Error("a key is missing");
    }
  }
  await Promise.all(Array.from({ length: concurrency }, work));
  const { user, system } = process.cpuUsage(cpu);
  console.log(JSON.stringify({ rate: (1000 * count) / (performance.now() - began), cpu: (user + system) / count }));
}
process.exit();
