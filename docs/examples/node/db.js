import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { loadPackageDefinition, status } from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

export const { KVService, WatchService } = loadPackageDefinition(
  loadSync(["shardd/v1/kv.proto", "shardd/v1/watch.proto"], { includeDirs: ["api"], longs: String, enums: String, defaults: true }),
).shardd.v1;

export const transient = new Set([
  status.UNAVAILABLE, status.UNKNOWN, status.DEADLINE_EXCEEDED,
  status.RESOURCE_EXHAUSTED, status.INTERNAL, status.CANCELLED,
]);

export const options = {
  "grpc.service_config": readFileSync("api/service-config.json", "utf8"),
  "grpc.max_reconnect_backoff_ms": 2000,
  // Pings detect a node that hangs.
  "grpc.keepalive_time_ms": 3000,
  "grpc.keepalive_timeout_ms": 3000,
};

// Sends a request, and retries it for a minute. A write takes effect at most once.
export async function call(client, method, fields) {
  const request = { ...fields, requestId: randomUUID() }; // the same for all attempts; reads ignore it
  const giveUp = Date.now() + 60_000;
  for (;;) {
    try {
      return await promisify(client[method]).call(client, request, { deadline: Date.now() + 10_000 });
    } catch (error) {
      if (!transient.has(error.code) || Date.now() > giveUp) throw error;
      await sleep(200);
    }
  }
}

// Returns a client.
export async function connect(target, credentials, moreOptions = {}) {
  return new KVService(target, credentials, { ...options, ...moreOptions });
}
