#!/usr/bin/env node
// Compares the CPU time and throughput of requests to strict tables. Needs Linux, for /proc, and Node.js 20.
//
//   cargo build --release --features jemalloc
//   scripts/compare.mjs etcd target/release/kinfold "$(command -v etcd)"
//   scripts/compare.mjs dynamodb target/release/kinfold "dynalite --host 127.0.0.1 --port" "moto_server --port"
//   scripts/compare.mjs strict target/release/kinfold
//
// The binaries default to target/release/kinfold and the etcd on the PATH. An emulator is a command that takes its
// port last. Values have about 900 bytes, and each item request goes to the leader of its (first) item.
//
// Environment: AT_ONCE (concurrent requests, 32), ROUNDS (after one warm-up round, 5), ROUND_MS (per round, 4000).

import { execFileSync, spawn } from "node:child_process";
import { createHash, createHmac, randomUUID } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import http2 from "node:http2";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

const NAMES = ["a", "b", "c"];
const KEYS = Array.from({ length: 3000 }, (_, number) => `k${number}`);
const VALUE = Buffer.alloc(900, "v");
const CONCURRENCY = Number(process.env.AT_ONCE ?? 32);
const ROUNDS = Number(process.env.ROUNDS ?? 5);
const ROUND_MS = Number(process.env.ROUND_MS ?? 4000);
// The unit of CPU times in /proc (USER_HZ is 100).
const TICK_US = 10_000;

const tempDir = mkdtempSync(join(tmpdir(), "kinfold-compared-"));
const children = [];
process.on("SIGINT", () => process.exit(130));
process.on("exit", () => {
  for (const child of children) child.kill("SIGKILL");
  rmSync(tempDir, { recursive: true, force: true, maxRetries: 5 });
});

function start(program, flags) {
  const child = spawn(program, flags, { stdio: "ignore" });
  children.push(child);
  return child;
}

/** Returns loopback addresses with currently unused ports. */
async function freeAddresses(count) {
  const listen = () =>
    new Promise((resolve) => {
      const server = createServer().listen(0, "127.0.0.1", () => resolve(server));
    });
  const servers = await Promise.all(Array.from({ length: count }, listen));
  const addresses = servers.map((server) => `127.0.0.1:${server.address().port}`);
  await Promise.all(servers.map((server) => new Promise((resolve) => server.close(resolve))));
  return addresses;
}

/** Polls `probe` until it returns a truthy value, and returns that value. Throws after about a minute. */
async function waitFor(description, probe) {
  for (let tries = 0; tries < 600; tries++) {
    const found = await probe().catch(() => undefined);
    if (found) return found;
    await sleep(100);
  }
  throw new Error(`timed out waiting for ${description}`);
}

/** Idle keep-alive connections, by address. */
const idle = new Map();

function connection(host) {
  if (!idle.has(host)) idle.set(host, []);
  let socket;
  while ((socket = idle.get(host).pop())) if (socket.writable) return socket;
  socket = connect({ host: "127.0.0.1", port: host.split(":")[1], noDelay: true });
  socket.on("data", (part) => socket.onData(part));
  socket.on("error", () => {});
  return socket.on("close", () => socket.reject(new Error(`${host} closed the connection`)));
}

/**
 * Returns a function that sends one HTTP/1.1 request, with optional extra header lines, and rejects unless the status
 * is 2xx. A response body needs a Content-Length. Node's HTTP client is slower than the servers, so it would be the
 * bottleneck and each workload would be measured at a different load.
 */
function sender(method, url, body, headers = {}) {
  const [, host, path] = /^http:\/\/([^/]+)(.*)$/.exec(url);
  let head = `${method} ${path || "/"} HTTP/1.1\r\ncontent-length: ${body?.length ?? 0}\r\nhost: ${host}\r\n`;
  for (const name in headers) head += `${name}: ${headers[name]}\r\n`;
  const encoded = Buffer.from(`${head}\r\n${body ?? ""}`);
  return (lines) =>
    new Promise((resolve, reject) => {
      const socket = connection(host);
      let response = "";
      socket.reject = reject;
      socket.onData = (part) => {
        response += part.toString("latin1");
        const start = response.indexOf("\r\n\r\n") + 4;
        const fields = response.slice(0, start);
        if (start < 4 || response.length < start + Number(/content-length: (\d+)/i.exec(fields)?.[1] ?? 0)) return;
        /connection: close/i.test(fields) ? socket.end() : idle.get(host).push(socket);
        response[9] === "2" ? resolve(response.slice(start)) : reject(new Error(`${url}: ${response}`));
      };
      socket.write(lines ? `${head}${lines}\r\n${body}` : encoded);
    });
}

const send = (...request) => sender(...request)();

/** Returns a request function that caches one sender per key. `lines` returns extra header lines. */
function prepared(prepare, lines = () => "") {
  const senders = new Map();
  return (key) => (senders.get(key) ?? senders.set(key, prepare(key)).get(key))(lines());
}

/** Starts three nodes with the table `strict`. `withAuth` enforces authentication and creates an access key. */
async function startKinfold(program, withAuth = false) {
  const [addresses, home] = [await freeAddresses(3), mkdtempSync(join(tempDir, "kinfold-"))];
  const [secret, config] = [join(home, "secret"), join(home, "kinfold.toml")];
  const command = (...args) => execFileSync(program, args, { stdio: "pipe" });
  if (withAuth) command("access", "init", secret);
  writeFileSync(config, withAuth ? `[access]\nmode = "enforce"\nsecret_file = "${secret}"\n` : "");
  const members = NAMES.map((name, index) =>
    start(program, [
      ...["serve", "--log", "warn", "--name", name, "--listen", addresses[index], "--config", config],
      ...["--seeds", addresses.join(","), "--data-dir", join(home, name)],
    ]),
  );
  const first = `http://${addresses[0]}`;
  const create = ["access", "create", "all", "--allow", "read,write,define,observe:*", "--aws", "--json"];
  const createKey = async () => JSON.parse(command(...create, "--secret-file", secret, "--endpoint", first));
  await waitFor("readiness", () => Promise.all(addresses.map((it) => send("GET", `http://${it}/readyz`))));
  const key = withAuth ? await waitFor("an access key", createKey) : null;
  const headers = key ? { authorization: `Bearer ${key.key}` } : {};
  const api = async (method, path, body) => JSON.parse(await send(method, `${first}/v1/${path}`, body, headers));
  await waitFor("all nodes", async () => (await api("GET", "cluster")).members.filter((it) => it.up).length === 3);
  await waitFor("a table", () => api("PUT", "tables/strict", '{"consistency":"strict"}'));
  await waitFor("all replicas", async () => (await api("GET", "cluster")).strict.says.length === 0);
  /** Maps each key of a table to its leader's URL. */
  const leaders = async (table) => {
    const urls = new Map();
    for (const key of KEYS) {
      const ring = await api("GET", `cluster/ring/${table}/${key}`);
      urls.set(key, `http://${addresses[NAMES.indexOf(ring.preference_list[0].node)]}`);
    }
    return urls;
  };
  return { members, first, key, headers, api, leaders };
}

function cpuTimeUs(members) {
  const ticks = members.map(({ pid }) => {
    const fields = readFileSync(`/proc/${pid}/stat`, "utf8").split(") ").pop().split(" ");
    return Number(fields[11]) + Number(fields[12]);
  });
  return ticks.reduce((sum, one) => sum + one) * TICK_US;
}

/** Runs a workload for one round, and for at least `minRequests` requests. */
async function measure({ members, request }, minRequests) {
  const [beforeUs, startMs] = [cpuTimeUs(members), performance.now()];
  let count = 0;
  const work = async () => {
    while (count < minRequests || performance.now() < startMs + ROUND_MS) {
      await request(KEYS[count++ % KEYS.length]);
    }
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, work));
  const perSecond = (count * 1000) / (performance.now() - startMs);
  // Include the CPU time of deferred work.
  await sleep(500);
  return { us: (cpuTimeUs(members) - beforeUs) / count, perSecond };
}

const median = (numbers) => numbers.toSorted((one, other) => one - other)[numbers.length >> 1];

/**
 * Runs workloads in interleaved rounds, and prints their medians and ratios to the first workload. A workload has a
 * `name`, the processes whose CPU time is measured (`members`), and a `request` function that takes a key.
 */
async function compare(workloads) {
  const rounds = workloads.map(() => []);
  // The first round warms up.
  for (let round = 0; round <= ROUNDS; round++) {
    console.error(`${workloads[0].name}: round ${round} of ${ROUNDS}`);
    for (const [index, workload] of workloads.entries()) {
      const measured = await measure(workload, round === 0 ? KEYS.length : 0);
      if (round > 0) rounds[index].push(measured);
    }
  }
  const row = (samples) => {
    const ratio = (metric) => median(samples.map((it, round) => it[metric] / rounds[0][round][metric]));
    return {
      "CPU time, µs": Math.round(median(samples.map((it) => it.us))),
      "relative CPU time": Number(ratio("us").toFixed(2)),
      "requests/s": Math.round(median(samples.map((it) => it.perSecond))),
      "relative latency": Number((1 / ratio("perSecond")).toFixed(2)),
    };
  };
  console.table(Object.fromEntries(workloads.map(({ name }, index) => [name, row(rounds[index])])));
}

/** Encodes a length-delimited Protocol Buffers field of less than 16 KiB. */
function field(number, bytes) {
  const length = bytes.length < 128 ? [bytes.length] : [(bytes.length & 127) | 128, bytes.length >> 7];
  return Buffer.concat([Buffer.from([(number << 3) | 2, ...length]), bytes]);
}

/** Calls a gRPC method of etcd's KV service. Rejects on an error or a response shorter than `minBytes`. */
function call(session, method, fields, minBytes) {
  const message = Buffer.concat([Buffer.alloc(5), ...fields]);
  message.writeUInt32BE(message.length - 5, 1);
  const head = { ":method": "POST", ":path": `/etcdserverpb.KV/${method}`, te: "trailers" };
  return new Promise((resolve, reject) => {
    const stream = session.request({ ...head, "content-type": "application/grpc" });
    let [status, bytes] = [undefined, 0];
    stream.on("data", (part) => (bytes += part.length));
    stream.on("trailers", (trailers) => (status = trailers["grpc-status"]));
    stream.on("close", () =>
      status === "0" && bytes >= minBytes ? resolve() : reject(new Error(`etcd ${method} request failed`)),
    );
    stream.on("error", reject).end(message);
  });
}

async function startEtcd(etcdProgram) {
  const urls = (await freeAddresses(6)).map((address) => `http://${address}`);
  const peers = NAMES.map((name, index) => `${name}=${urls[index + 3]}`).join(",");
  const members = NAMES.map((name, index) =>
    start(etcdProgram, [
      ...["--name", name, "--data-dir", join(tempDir, `etcd-${name}`), "--log-level", "warn"],
      ...["--listen-client-urls", urls[index], "--advertise-client-urls", urls[index]],
      ...["--listen-peer-urls", urls[index + 3], "--initial-advertise-peer-urls", urls[index + 3]],
      ...["--initial-cluster", peers],
    ]),
  );
  const leader = await waitFor("an etcd leader", async () => {
    for (const url of urls.slice(0, 3)) {
      const status = JSON.parse(await send("POST", `${url}/v3/maintenance/status`, "{}"));
      if (status.leader === status.header.member_id) return { url, version: status.version };
    }
  });
  const session = http2.connect(leader.url);
  const put = (key) => call(session, "Put", [field(1, Buffer.from(key)), field(2, VALUE)], 0);
  const get = (key) => call(session, "Range", [field(1, Buffer.from(key))], VALUE.length);
  return { name: `etcd ${leader.version}`, members, put, get };
}

/**
 * Compares puts and linearizable gets with etcd: three members each, on the same disk, with an fsync per write.
 * kinfold gets one connection per concurrent request; etcd gets gRPC streams on one connection, as from its clients.
 */
async function compareEtcd(kinfoldProgram, etcdProgram) {
  const [own, other] = [await startKinfold(kinfoldProgram), await startEtcd(etcdProgram)];
  const urls = await own.leaders("strict");
  for (const [verb, value] of [["put", VALUE], ["get"]]) {
    const request = (key) => send(verb.toUpperCase(), `${urls.get(key)}/v1/tables/strict/items/${key}`, value);
    await compare([
      { name: `${verb}, kinfold`, members: own.members, request },
      { name: `${verb}, ${other.name}`, members: other.members, request: other[verb] },
    ]);
  }
}

const ATTRIBUTES = Object.fromEntries([..."abcdefghi"].map((name) => [name, { S: name.repeat(85) }]));
const item = (key) => ({ ...ATTRIBUTES, pk: { S: key } });
const DUMMY_CREDENTIALS = { aws_access_key_id: "any", aws_secret_access_key: "any" };

/** Signs a request with SigV4, and returns a function that sends it. The signature is valid for 15 minutes. */
function signedSender(url, key, operation, request) {
  const body = JSON.stringify({ TableName: "items", ...request });
  const time = new Date().toISOString().replace(/[-:]|\.\d+/g, "");
  const fields = {
    "content-type": "application/x-amz-json-1.0",
    host: url.slice("http://".length),
    "x-amz-date": time,
    "x-amz-target": `DynamoDB_20120810.${operation}`,
  };
  const hash = (text) => createHash("sha256").update(text).digest("hex");
  const [names, scope] = [Object.keys(fields).join(";"), `${time.slice(0, 8)}/us-east-1/dynamodb/aws4_request`];
  const lines = Object.entries(fields).map(([name, value]) => `${name}:${value}\n`);
  const canonical = `POST\n/\n\n${lines.join("")}\n${names}\n${hash(body)}`;
  const steps = [...scope.split("/"), `AWS4-HMAC-SHA256\n${time}\n${scope}\n${hash(canonical)}`];
  const mac = (secret, text) => createHmac("sha256", secret).update(text).digest();
  const signature = steps.reduce(mac, `AWS4${key.aws_secret_access_key}`).toString("hex");
  const credential = `Credential=${key.aws_access_key_id}/${scope}`;
  const { host, ...headers } = fields;
  headers.authorization = `AWS4-HMAC-SHA256 ${credential}, SignedHeaders=${names}, Signature=${signature}`;
  headers["amz-sdk-request"] = "attempt=1; max=3";
  // Writes get a fresh request id each time they are sent.
  if (operation !== "PutItem") headers["amz-sdk-invocation-id"] = randomUUID();
  return sender("POST", url, body, headers);
}

const requestId = (header) => () => `${header}: ${randomUUID()}\r\n`;

/** Creates the table, and returns the PutItem and GetItem workloads. */
async function dynamoWorkloads(name, members, urlOf, credentials = DUMMY_CREDENTIALS) {
  const table = {
    KeySchema: [{ AttributeName: "pk", KeyType: "HASH" }],
    AttributeDefinitions: [{ AttributeName: "pk", AttributeType: "S" }],
    BillingMode: "PAY_PER_REQUEST",
  };
  const put = (key) => signedSender(urlOf(key), credentials, "PutItem", { Item: item(key) });
  const get = (key) =>
    signedSender(urlOf(key), credentials, "GetItem", { Key: { pk: { S: key } }, ConsistentRead: true });
  await waitFor(`${name} to start`, signedSender(urlOf("k0"), credentials, "CreateTable", table));
  await waitFor("the table", put("k0"));
  return [
    { name: `PutItem, ${name}`, members, request: prepared(put, requestId("amz-sdk-invocation-id")) },
    { name: `GetItem, ${name}`, members, request: prepared(get) },
  ];
}

/**
 * Compares the DynamoDB API with the native API, with authentication off and on, then `kinfold dynamodb` with other
 * in-memory emulators. Items have ten attributes. Writes carry a request id, as they do from clients and SDKs.
 */
async function compareDynamoDb(program, emulators) {
  for (const withAuth of [false, true]) {
    const { members, key, headers, leaders, first } = await startKinfold(program, withAuth);
    const strict = await leaders("strict");
    let urls = new Map();
    const name = withAuth ? "auth on" : "auth off";
    const urlOf = (it) => urls.get(it) ?? first;
    const workloads = await dynamoWorkloads(name, members, urlOf, key ?? DUMMY_CREDENTIALS);
    urls = await leaders("items");
    const path = (it) => `${strict.get(it)}/v1/tables/strict/items/${it}`;
    const put = (it) => sender("PUT", path(it), JSON.stringify(item(it)), { ...headers, "kinfold-attempt": "1" });
    const get = (it) => sender("GET", path(it), null, headers);
    await compare([{ name: "PUT", members, request: prepared(put, requestId("idempotency-key")) }, workloads[0]]);
    await compare([{ name: "GET", members, request: prepared(get) }, workloads[1]]);
    for (const member of members) member.kill("SIGKILL");
  }

  const emulatorWorkloads = [];
  for (const [command, ...flags] of [[program, "dynamodb", "--port"], ...emulators.map((it) => it.split(" "))]) {
    const [address] = await freeAddresses(1);
    const members = [start(command, [...flags, address.split(":")[1]])];
    emulatorWorkloads.push(await dynamoWorkloads(basename(command), members, () => `http://${address}`));
  }
  for (const index of [0, 1]) await compare(emulatorWorkloads.map((workloads) => workloads[index]));
}

/**
 * Compares transactions and secondary indexes with plain puts and range queries. Every put to the indexed table
 * changes its index entry, while another client measures the index lag.
 */
async function compareStrict(program) {
  const { members, first, api, leaders } = await startKinfold(program);
  await api("PUT", "tables/indexed", '{"consistency":"strict","indexes":{"by":"/by"}}');
  await api("PUT", "tables/sorted", '{"consistency":"strict","sort_keys":true,"indexes":{"by":"/by"}}');
  const urls = { strict: await leaders("strict"), indexed: await leaders("indexed") };
  const JSON_TYPE = { "content-type": "application/json" };
  const text = "v".repeat(870);
  let count = 0;
  const write = (url, path, by) => send("PUT", `${url}/v1/tables/${path}`, JSON.stringify({ by, text }), JSON_TYPE);
  const put = (table) => (key) => write(urls[table].get(key), `${table}/items/${key}`, count++);
  const transact = (key) => {
    const requests = [key, `${key}+`].map((it) => ({ put: { table: "strict", partition_key: it, value: { text } } }));
    return send("POST", `${urls.strict.get(key)}/v1/transaction`, JSON.stringify({ requests }), JSON_TYPE);
  };

  const lagsMs = [];
  let lagProbe = null;
  async function measureLag() {
    const by = `watched${count++}`;
    await write(first, "indexed/items/watched", by);
    const startMs = performance.now();
    while ((await api("GET", `tables/indexed/indexes/by/%22${by}%22?keys_only=true`)).items.length === 0) {
      await sleep(20);
    }
    lagsMs.push(performance.now() - startMs);
    lagProbe = null;
  }
  const putWithLagProbe = (key) => {
    lagProbe ??= measureLag();
    return put("indexed")(key);
  };

  await compare([
    { name: "put", members, request: put("strict") },
    { name: "transaction of two puts", members, request: transact },
    { name: "put with one index", members, request: putWithLagProbe },
  ]);
  await lagProbe;
  console.log(`maximum index lag: ${Math.max(...lagsMs).toFixed(0)} ms in ${lagsMs.length} samples`);

  for (let number = 0; number < 100; number++) await write(first, `sorted/items/one/${number}`, "one");
  const page = (path) => () => send("GET", `${first}/v1/tables/sorted/${path}?keys_only=true&limit=100`);
  await sleep(1000);
  await compare([
    { name: "range query of 100 keys", members, request: page("items/one") },
    { name: "index query of 100 keys", members, request: page("indexes/by/%22one%22") },
  ]);
}

const [comparison, binary = "target/release/kinfold", ...others] = process.argv.slice(2);
if (comparison === "etcd") {
  await compareEtcd(binary, others[0] ?? "etcd");
} else if (comparison === "dynamodb") {
  await compareDynamoDb(binary, others);
} else if (comparison === "strict") {
  await compareStrict(binary);
} else {
  console.error("usage: compare.mjs etcd [KINFOLD [ETCD]] | dynamodb [KINFOLD [EMULATOR...]] | strict [KINFOLD]");
  process.exit(2);
}
process.exit(0);
