import { readFileSync } from "node:fs";
import { Metadata, credentials } from "@grpc/grpc-js";
import { call, connect } from "./db.js";

const token = Metadata.fromHttp2Headers({ authorization: `Bearer ${readFileSync("shop.token", "utf8").trim()}` });
const secure = credentials.combineChannelCredentials(
  credentials.createSsl(readFileSync("certs/ca.crt")),
  credentials.createFromMetadataGenerator((_, done) => done(null, token)),
);
const kv = await connect(process.argv[2], secure, { "grpc.ssl_target_name_override": "shardd.internal" });
console.log((await call(kv, "Put", { key: Buffer.from("shop/1"), value: Buffer.from("apples") })).version);
