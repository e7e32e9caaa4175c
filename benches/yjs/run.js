/**
 * Measures Yjs rooms on kinfold and on Hocuspocus under the same load.
 *
 *     npm --prefix benches/yjs ci
 *     node benches/yjs/run.js KINFOLD [--rooms 200] [--clients 5] [--rate 5] [--kilobytes 20]
 *                             [--seconds 20] [--servers kinfold-1,hocuspocus,kinfold-3]
 *
 * KINFOLD is the path of a release binary. Each client types `--rate` characters per second; 0
 * measures idle sockets. The updates are encoded in advance, so that the clients cost little. The
 * servers run on the first core, and the clients on the second. Requires Linux and Node.js 26.
 *
 * A run fails if a socket closes, a client misses an edit, or kinfold does not store one.
 *
 *     idle sockets       --rooms 1000 --rate 0
 *     idle, large rooms  --rooms 5 --rate 0 --kilobytes 1000
 *     large documents    --rooms 1 --kilobytes 10000
 */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";
import * as decoding from "lib0/decoding";
import * as encoding from "lib0/encoding";
import WebSocket from "ws";
import * as Y from "yjs";
import { Cluster, DEFAULT_PARTITIONS, WITH_REAL_CORES } from "../../tests/common/cluster.mjs";
import { eventually, freeAddresses, start, tempDir, until } from "../../tests/common/processes.mjs";

/** The time in which the JIT compiler and the caches warm up. It is not measured. */
const WARM_UP_SECONDS = 5;
/** The length of each insertion in the initial document. */
const RUN_LENGTH = 40;
/** How far from the start an insertion can be, because Yjs finds a position in linear time. */
const MAX_POSITION_RUNS = 500;
/** The number of rooms that are set up at once. */
const SETUP_ROOMS = 50;
/** The pause between reads of a stored document, which would otherwise slow down its writes. */
const REREAD_DELAY_MS = 1_000;
const ON_SERVER_CORE = ["taskset", "--cpu-list", "0"];

const defaults = { rooms: 200, clients: 5, rate: 5, kilobytes: 20, seconds: 20 };
const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: Object.fromEntries([...Object.keys(defaults), "servers"].map((name) => [name, { type: "string" }])),
});
const [rooms, clients, rate, kilobytes, seconds] = Object.keys(defaults).map((name) =>
  Number(values[name] ?? defaults[name]),
);
const [binary] = positionals;
if (!binary) {
  console.error("usage: node benches/yjs/run.js KINFOLD [OPTION...]; see the header of this file");
  process.exit(2);
}

/** Returns the initial document, and each client's keystrokes. All rooms use the same ones. */
function createUpdates() {
  const initial = Object.assign(new Y.Doc(), { clientID: 1e9 });
  const text = initial.getText("text");
  // An insertion takes about 15 bytes beside its text.
  initial.transact(() => {
    for (let run = 0; run < (kilobytes * 1_000) / (RUN_LENGTH + 15); run += 1) {
      const position = ((run * 7_919) % Math.min(run + 1, MAX_POSITION_RUNS)) * (run % 2);
      text.insert(position * RUN_LENGTH, "x".repeat(RUN_LENGTH));
    }
  });
  const document = Y.encodeStateAsUpdate(initial);
  const keystrokes = Array.from({ length: clients }, (_, client) => {
    const [doc, updates] = [Object.assign(new Y.Doc(), { clientID: client }), []];
    Y.applyUpdate(doc, document);
    doc.on("update", (update) => updates.push(update));
    while (updates.length < rate * (WARM_UP_SECONDS + seconds)) {
      doc.getText("text").insert(client * RUN_LENGTH + updates.length, "k");
    }
    return updates;
  });
  return { document, keystrokes };
}

async function startKinfold(count) {
  const command = [...WITH_REAL_CORES, ...ON_SERVER_CORE, binary];
  const cluster = await Cluster.start({ count, command, partitions: DEFAULT_PARTITIONS });
  await cluster.waitUntilHealthy();
  const limit = `${Math.max(2, Math.ceil((1.5 * kilobytes) / 1_000))}MiB`;
  const body = JSON.stringify({ reconciler: "yjs", n: count, max_value_bytes: limit });
  const request = { method: "PUT", body, headers: { "content-type": "application/json" } };
  assert.ok((await fetch(`${cluster.urls[0]}/v1/tables/docs`, request)).ok);
  return {
    pids: cluster.nodes.map(({ pid }) => pid),
    url: (room, client) => `${cluster.urls[client % count]}/v1/tables/docs/yjs/${room}`,
    prefix: () => Buffer.of(),
    read: (room) => fetch(`${cluster.urls[0]}/v1/tables/docs/items/${room}?timeout_ms=60000`),
    stop: () => cluster.stop(),
  };
}

async function startHocuspocus() {
  const [address] = await freeAddresses(1);
  const script = join(import.meta.dirname, "hocuspocus.js");
  const database = join(tempDir, `${Date.now()}.sqlite`);
  const [program, ...args] = [...ON_SERVER_CORE, process.execPath, script, address.split(":")[1], database];
  const server = start(program, args, { stdio: "inherit" });
  await eventually("Hocuspocus is ready", () => fetch(`http://${address}`));
  return {
    pids: [server.pid],
    url: () => `ws://${address}`,
    // Its messages start with the room's name, and the first one holds a token.
    prefix: (room) => encoding.encode((encoder) => encoding.writeVarString(encoder, `${room}`)),
    greeting: Buffer.of(2, 0, 0),
    stop: () => server.kill("SIGKILL"),
  };
}

/** Opens a socket, and waits for the document. `onUpdate` gets each update that follows. */
async function connect(server, room, client, onUpdate) {
  const [socket, prefix] = [new WebSocket(server.url(room, client)), server.prefix(room)];
  const send = (kind, payload) => {
    const body = encoding.encode((encoder) => encoding.writeVarUint8Array(encoder, payload));
    socket.send(Buffer.concat([prefix, Buffer.of(0, kind), body]));
  };
  socket.on("close", (code, reason) => assert.fail(`a socket was closed: ${code} ${reason}`));
  socket.on("message", (message) => {
    const [type, kind] = message.subarray(prefix.length);
    if (type !== 0 || kind === 0) return;
    if (kind === 1) socket.emit("synced");
    else onUpdate(decoding.readVarUint8Array(decoding.createDecoder(message.subarray(prefix.length + 2))));
  });
  await once(socket, "open");
  if (server.greeting) socket.send(Buffer.concat([prefix, server.greeting]));
  const sync = () => {
    send(0, Buffer.of(0));
    return once(socket, "synced");
  };
  await sync();
  return { send, sync, close: () => socket.removeAllListeners("close").terminate() };
}

/** Waits until a room's stored document includes `update`. */
async function waitUntilStored(server, room, update) {
  const clocks = [...Y.parseUpdateMeta(update).to];
  await eventually(`room ${room} is stored`, async () => {
    const response = await server.read(room);
    if (!response.ok) assert.fail(await response.text());
    // A state vector ends at the first missing edit of each client.
    const stored = Y.decodeStateVector(Y.encodeStateVectorFromUpdate(new Uint8Array(await response.arrayBuffer())));
    const isStored = clocks.every(([client, clock]) => stored.get(client) === clock);
    if (!isStored) await sleep(REREAD_DELAY_MS);
    return isStored;
  });
}

const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
const readProc = (pid, file) => readFileSync(`/proc/${pid}/${file}`, "utf8");
const cpuSeconds = (pid) => sum(readProc(pid, "stat").split(" ").slice(13, 15).map(Number)) / 100;
const residentMegabytes = (pid) => readProc(pid, "status").match(/VmRSS:\s*(\d+)/)[1] / 1_000;

async function measure(server, { document, keystrokes }) {
  const [typists, latencies] = [[], []];
  const openRoom = async (room) => {
    const sentAt = keystrokes.map(() => []);
    for (let client = 0; client < clients; client += 1) {
      const received = keystrokes.map(() => 0);
      const socket = await connect(server, room, client, (update) => {
        for (const [author, end] of Y.parseUpdateMeta(update).to) {
          for (; author !== client && received[author] < end; received[author] += 1) {
            const latency = performance.now() - sentAt[author][received[author]];
            if (received[author] >= rate * WARM_UP_SECONDS) latencies.push(latency);
          }
        }
      });
      if (client === 0) {
        socket.send(2, document);
        await (server.read ? waitUntilStored(server, room, document) : socket.sync());
      }
      typists.push({ socket, updates: keystrokes[client], sentAt: sentAt[client], phase: Math.random() });
    }
  };
  for (let first = 0; first < rooms; first += SETUP_ROOMS) {
    await Promise.all(Array.from({ length: Math.min(SETUP_ROOMS, rooms - first) }, (_, index) => openRoom(first + index)));
  }
  typists.sort((left, right) => left.phase - right.phase);

  const type = async (duration) => {
    const [startedAt, total] = [performance.now(), typists.length * rate * duration];
    for (let sent = 0; performance.now() < startedAt + duration * 1_000 || sent < total; await sleep(1)) {
      const due = Math.min(total, ((performance.now() - startedAt) / 1_000) * typists.length * rate);
      for (; sent < due; sent += 1) {
        const { socket, updates, sentAt } = typists[sent % typists.length];
        socket.send(2, updates[sentAt.push(performance.now()) - 1]);
      }
    }
  };
  await type(WARM_UP_SECONDS);
  const [cpuBefore, startedAt] = [sum(server.pids.map(cpuSeconds)), performance.now()];
  await type(seconds);
  const edits = typists.length * rate * seconds;
  await until("every edit has arrived", () => latencies.length === edits * (clients - 1));
  const cpu = sum(server.pids.map(cpuSeconds)) - cpuBefore;
  latencies.sort((left, right) => left - right);
  const percentile = (share) => Number(latencies[Math.floor(share * latencies.length)]?.toFixed(1));
  const result = {
    "CPU %": Number(((1e5 * cpu) / (performance.now() - startedAt)).toFixed(1)),
    "CPU µs per edit": Math.round((1e6 * cpu) / edits),
    "p50 ms": percentile(0.5),
    "p99 ms": percentile(0.99),
    "resident MB": Math.round(sum(server.pids.map(residentMegabytes))),
  };
  if (rate > 0 && server.read) {
    const [typed, endedAt] = [Y.mergeUpdates(keystrokes.flat()), performance.now()];
    for (let room = 0; room < rooms; room += 1) await waitUntilStored(server, room, typed);
    result["stored edits"] = rooms * keystrokes.flat().length;
    result["verified after ms"] = Math.round(performance.now() - endedAt);
  }
  for (const { socket } of typists) socket.close();
  return result;
}

execFileSync("taskset", ["--all-tasks", "--cpu-list", "--pid", "1", `${process.pid}`]);
const updates = createUpdates();
console.log(`${rooms} rooms, ${clients} clients each, ${rate} edits/s each, ${updates.document.length} bytes`);
for (const name of (values.servers ?? "kinfold-1,hocuspocus,kinfold-3").split(",")) {
  const server = await (name === "hocuspocus" ? startHocuspocus() : startKinfold(Number(name.at(-1))));
  console.log(name, JSON.stringify(await measure(server, updates)));
  await server.stop();
}
