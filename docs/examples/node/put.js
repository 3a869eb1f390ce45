import { credentials } from "@grpc/grpc-js";
import { call, connect } from "./db.js";

const kv = await connect(process.argv[2], credentials.createInsecure());

const key = Buffer.from("account/ada");
await call(kv, "Put", { key, value: Buffer.from("90") });
const added = await call(kv, "Batch", { steps: [{ modify: { key, add: 10 } }] });
const row = await call(kv, "Get", { key });
console.log(added.number, row.value.toString(), row.version);
