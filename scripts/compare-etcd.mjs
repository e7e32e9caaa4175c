#!/usr/bin/env node
// Runs a strict table of kinfold and etcd side by side: three members each, on the same disk, with
// the same client. Prints the processor time of all members for a put and for a linearizable get.
//
//   cargo build --release --features jemalloc && scripts/compare-etcd.mjs target/release/kinfold "$(command -v etcd)"
//
// 32 requests are under way at a time, each at the node that leads its item: over a connection each
// for kinfold, and as gRPC streams of one connection for etcd, as its clients do. Values have 900
// bytes. Both sync each write before they answer. Needs Linux, for /proc, and Node.js 20.

import http2 from "node:http2";
import { join } from "node:path";
import { NAMES, ask, compare, folder, freeAddresses, kinfold, start, until } from "./comparing.mjs";

const VALUE = Buffer.alloc(900, "v");

const [kinfoldProgram, etcdProgram] = process.argv.slice(2);
if (!kinfoldProgram || !etcdProgram) {
  console.error("name both programs: scripts/compare-etcd.mjs KINFOLD ETCD");
  process.exit(2);
}

/** A field of bytes in a message of Protocol Buffers, below 16 KiB. */
function field(number, bytes) {
  const length = bytes.length < 128 ? [bytes.length] : [(bytes.length & 127) | 128, bytes.length >> 7];
  return Buffer.concat([Buffer.from([(number << 3) | 2, ...length]), bytes]);
}

/** Calls a method of etcd's service KV, which has to succeed with an answer of at least that length. */
function call(session, method, fields, leastBytes) {
  const message = Buffer.concat([Buffer.alloc(5), ...fields]);
  message.writeUInt32BE(message.length - 5, 1);
  const head = { ":method": "POST", ":path": `/etcdserverpb.KV/${method}`, te: "trailers" };
  return new Promise((done, fail) => {
    const stream = session.request({ ...head, "content-type": "application/grpc" });
    let [status, bytes] = [undefined, 0];
    stream.on("data", (part) => (bytes += part.length));
    stream.on("trailers", (trailers) => (status = trailers["grpc-status"]));
    stream.on("close", () =>
      status === "0" && bytes >= leastBytes ? done() : fail(new Error(`etcd refuses a ${method}`)),
    );
    stream.on("error", fail).end(message);
  });
}

async function etcd() {
  const urls = (await freeAddresses(6)).map((address) => `http://${address}`);
  const peers = NAMES.map((name, place) => `${name}=${urls[place + 3]}`).join(",");
  const members = NAMES.map((name, place) =>
    start(etcdProgram, [
      ...["--name", name, "--data-dir", join(folder, `etcd-${name}`), "--log-level", "warn"],
      ...["--listen-client-urls", urls[place], "--advertise-client-urls", urls[place]],
      ...["--listen-peer-urls", urls[place + 3], "--initial-advertise-peer-urls", urls[place + 3]],
      ...["--initial-cluster", peers],
    ]),
  );
  const leader = await until("etcd has a leader", async () => {
    for (const url of urls.slice(0, 3)) {
      const status = JSON.parse(await ask("POST", `${url}/v3/maintenance/status`, "{}"));
      if (status.leader === status.header.member_id) return { url, version: status.version };
    }
  });
  const session = http2.connect(leader.url);
  const put = (key) => call(session, "Put", [field(1, Buffer.from(key)), field(2, VALUE)], 0);
  const get = (key) => call(session, "Range", [field(1, Buffer.from(key))], VALUE.length);
  return { name: `etcd ${leader.version}`, members, put, get };
}

const [own, other] = [await kinfold(kinfoldProgram), await etcd()];
const urls = await own.leaders("strict");
for (const [verb, value] of [["put", VALUE], ["get"]]) {
  const request = (key) => ask(verb.toUpperCase(), `${urls.get(key)}/v1/tables/strict/items/${key}`, value);
  await compare([
    { name: `${verb}, kinfold`, members: own.members, request },
    { name: `${verb}, ${other.name}`, members: other.members, request: other[verb] },
  ]);
}
process.exit(0);
