import { setTimeout as sleep } from "node:timers/promises";
import { credentials, status } from "@grpc/grpc-js";
import { call, connect } from "./db.js";

const kv = await connect(process.argv[2], credentials.createInsecure());

// Moves the amount if the source has enough, and returns whether it did.
async function transfer(source, target, amount) {
  for (;;) {
    const [a, b] = await Promise.all([source, target].map((key) => call(kv, "Get", { key, read: { track: true } })));
    const left = BigInt(a.value.toString()) - amount;
    const steps = left < 0 ? [] : [
      { put: { key: source, value: Buffer.from(`${left}`) } },
      { put: { key: target, value: Buffer.from(`${BigInt(b.value.toString()) + amount}`) } },
    ];
    try {
      await call(kv, "Commit", { readTokens: [a.readToken, b.readToken], steps });
      return left >= 0;
    } catch (error) {
      if (error.code !== status.ABORTED) throw error;
      await sleep(Math.random() * 50); // a conflict: read again
    }
  }
}

while (await transfer(Buffer.from("account/ada"), Buffer.from("account/bob"), 1n)) {
  console.log("moved 1");
}
