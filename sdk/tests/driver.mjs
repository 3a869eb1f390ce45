// Lets forms.py call the package for Node.js. Both sides send lines of JSON, and requests may overlap:
//
//   {id, handle, name, arguments}   Python calls a method of an object, or reads a property. Handle 0 is the module.
//   {id, function, arguments}       Node.js calls a function that Python has passed.
//   {id, result} or {id, thrown}    responds to either.

import { createInterface } from "node:readline";
import * as shardd from "shardd";

/** See forms.py. The hook must be synchronous, so it cannot be a function of Python. */
class Recorder {
  ended = [];

  constructor(traceparent) {
    this.traceparent = traceparent;
  }

  hook() {
    return (call) => {
      call.traceparent = this.traceparent;
      return (error) => this.ended.push(error ? `${call.operation} ${error.name}` : call.operation);
    };
  }
}

const objects = [{ ...shardd, recorder: (traceparent) => new Recorder(traceparent) }];
const callbacks = new Map();
let nextId = 0;

class Opaque {
  constructor(name) {
    this.name = name;
  }
}

const send = (message) => console.log(JSON.stringify(message));
const mapValues = (object, f) => Object.fromEntries(Object.entries(object).map(([name, value]) => [name, f(value)]));

function methodsOf(object) {
  if (object === Object.prototype) return [];
  const own = Object.entries(Object.getOwnPropertyDescriptors(object)).filter(([, { value }]) => typeof value === "function");
  return [...own.map(([name]) => name), ...methodsOf(Object.getPrototypeOf(object))];
}

function encode(value) {
  if (typeof value === "bigint") return { bigint: String(value) };
  if (typeof value === "function") return { handle: objects.push(value) - 1, methods: [] };
  if (typeof value !== "object" || value === null) return value ?? null;
  if (Array.isArray(value)) return value.map(encode);
  if (Buffer.isBuffer(value)) return { bytes: value.toString("hex") };
  if (value instanceof Date) return { date: value.getTime() };
  if (value instanceof Opaque) return { opaque: value.name };
  const isRecord = value.constructor === Object && !Object.getOwnPropertyDescriptor(value, "key")?.get;
  if (isRecord) return { object: mapValues(value, encode) };
  const handle = objects.push(value) - 1;
  if (value instanceof Error) return { handle, error: value.name, message: value.message, fields: mapValues({ ...value }, encode) };
  return { handle, methods: methodsOf(value) };
}

function decode(value) {
  if (typeof value !== "object" || value === null) return value;
  if (Array.isArray(value)) return value.map(decode);
  if ("bigint" in value) return BigInt(value.bigint);
  if ("bytes" in value) return Buffer.from(value.bytes, "hex");
  if ("date" in value) return new Date(value.date);
  if ("opaque" in value) return new Opaque(value.opaque);
  if ("object" in value) return mapValues(value.object, decode);
  if ("handle" in value) return objects[value.handle];
  return (...args) =>
    new Promise((resolve, reject) => {
      callbacks.set(++nextId, { resolve, reject });
      send({ id: nextId, function: value.function, arguments: encode(args) });
    });
}

async function serve({ id, handle, name, arguments: args }) {
  try {
    const member = objects[handle][name];
    send({ id, result: encode(typeof member === "function" ? await member.apply(objects[handle], decode(args)) : member) });
  } catch (error) {
    send({ id, thrown: encode(error) });
  }
}

for await (const line of createInterface(process.stdin)) {
  const message = JSON.parse(line);
  if ("name" in message) void serve(message);
  else if ("thrown" in message) callbacks.get(message.id).reject(decode(message.thrown));
  else callbacks.get(message.id).resolve(decode(message.result));
}
