// add.js TARGET COUNT adds 1 to the key "counter" COUNT times, 16 at a time, and prints each sum.
import { credentials } from "@grpc/grpc-js";
import { call, connect } from "./db.js";

const kv = await connect(process.argv[2], credentials.createInsecure());

let left = Number(process.argv[3]);
await Promise.all(Array.from({ length: 16 }, async () => {
  while (left-- > 0) {
    console.log((await call(kv, "Batch", { steps: [{ modify: { key: Buffer.from("counter"), add: 1 } }] })).number);
  }
}));
