import { setTimeout as sleep } from "node:timers/promises";
import { credentials } from "@grpc/grpc-js";
import { WatchService, options, transient } from "./db.js";

const watches = new WatchService(process.argv[2], credentials.createInsecure(), options);

// Yields the current rows of [start, end), and then each change once.
async function* watch(start, end) {
  const request = { start, end };
  for (;;) {
    const stream = watches.Watch(request);
    const pending = []; // a resumed watch sends the events after the last cursor again
    try {
      for await (const response of stream) {
        pending.push(...response.events);
        if (response.cursor) {
          yield* pending.splice(0);
          request.cursor = response.cursor;
        }
      }
    } catch (error) {
      if (!transient.has(error.code)) throw error;
      console.error("resuming:", error.details);
    } finally {
      stream.cancel();
    }
    await sleep(200);
  }
}

for await (const event of watch(Buffer.from("account/"), Buffer.from("account0"))) { // "0" is the byte after "/"
  console.log(event.kind, event.key.toString(), event.value.toString());
}
