// Starts three-member clusters of kinfold, etcd and Redis. Each fsyncs a write on a majority before it responds.

import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync } from "node:fs";
import http2 from "node:http2";
import { connect } from "node:net";
import { delimiter, join } from "node:path";

import { Cluster, DEFAULT_PARTITIONS, WITH_REAL_CORES } from "../../tests/common/cluster.mjs";
import { eventually, freeAddresses, start, tempDir } from "../../tests/common/processes.mjs";
import { send } from "./http.mjs";
import { KEYS, VALUE } from "./measure.mjs";

const NAMES = ["a", "b", "c"];

/**
 * Returns the path of a program, or undefined if it is not on the PATH.
 * @param {string} name
 */
export function findProgram(name) {
  const path = process.env.PATH.split(delimiter)
    .map((directory) => join(directory, name))
    .find(existsSync);
  if (!path) console.error(`${name} is not on the PATH, so it is left out`);
  return path;
}

const redisVersion = (program) => /v=(\S+)/.exec(execFileSync(program, ["--version"]))[1];

/** Returns the path of Redis, or undefined if it is not on the PATH or cannot wait for a replica's fsync. */
export function findRedis() {
  const program = findProgram("redis-server");
  if (!program || redisVersion(program).localeCompare("7.2", "en", { numeric: true }) >= 0) return program;
  console.error(`${program} is left out, because WAITAOF needs Redis 7.2 or later`);
}

/**
 * Starts nodes with the server's defaults, and waits until they are healthy.
 * @param {{count?: number, config?: string}} options
 */
export async function startDefaultNodes(program, options) {
  const command = [...WITH_REAL_CORES, program];
  const cluster = await Cluster.start({ ...options, partitions: DEFAULT_PARTITIONS, command });
  await cluster.waitUntilHealthy();
  return cluster;
}

/** Starts three nodes with the table `strict`. `withAuth` enforces authentication and creates an access key. */
export async function startKinfold(program, withAuth = false) {
  const secret = join(tempDir, "secret");
  const command = (...args) => execFileSync(program, args, { stdio: "pipe" });
  if (withAuth) command("access", "init", secret);
  const config = withAuth ? `[access]\nmode = "enforce"\nsecret_file = "${secret}"\n` : "";
  const cluster = await Cluster.start({ config, partitions: DEFAULT_PARTITIONS, command: [...WITH_REAL_CORES, program] });
  const { nodes: members, urls } = cluster;
  const [first] = urls;
  const create = ["access", "create", "all", "--allow", "read,write,define,observe:*", "--aws", "--json"];
  const createKey = async () => JSON.parse(command(...create, "--secret-file", secret, "--endpoint", first));
  const key = withAuth ? await eventually("an access key", createKey) : null;
  const headers = key ? { authorization: `Bearer ${key.key}` } : {};
  const api = async (method, path, body) => JSON.parse(await send(method, `${first}/v1/${path}`, body, headers));
  await cluster.waitUntilHealthy(headers);
  await eventually("a table", () => api("PUT", "tables/strict", '{"consistency":"strict"}'));
  await eventually("all replicas", async () => (await api("GET", "cluster")).strict.says.length === 0);
  /** Maps each key of a table to its leader's URL. */
  const leaders = async (table) => {
    const leaderUrls = new Map();
    for (const key of KEYS) {
      const ring = await api("GET", `cluster/ring/${table}/${key}`);
      leaderUrls.set(key, cluster.node(ring.preference_list[0].node).url);
    }
    return leaderUrls;
  };
  return { members, urls, first, key, headers, api, leaders };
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

export async function startEtcd(etcdProgram) {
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
  const leader = await eventually("an etcd leader", async () => {
    for (const url of urls.slice(0, 3)) {
      const status = JSON.parse(await send("POST", `${url}/v3/maintenance/status`, "{}"));
      if (status.leader === status.header.member_id) return { url, version: status.version };
    }
  });
  const session = http2.connect(leader.url);
  const put = (key) => call(session, "Put", [field(1, Buffer.from(key)), field(2, VALUE)], 0);
  const get = (key) => call(session, "Range", [field(1, Buffer.from(key))], VALUE.length);
  return { name: `etcd ${leader.version}`, members, urls: urls.slice(0, 3), put, get };
}

// The `redis` package would be the bottleneck of large reads: it takes longer to parse a set than Redis to send it.
function encodeRedisCommand(command) {
  const bulkStrings = command.map(String).map((argument) => `$${argument.length}\r\n${argument}\r\n`);
  return `*${command.length}\r\n${bulkStrings.join("")}`;
}

/**
 * Starts a Redis primary with two replicas. `write` and `put` wait for an fsync on the primary and one replica.
 * @param {string} program Redis 7.2 or later, for `WAITAOF`.
 */
export async function startRedis(program) {
  const ports = (await freeAddresses(3)).map((address) => address.split(":")[1]);
  const members = ports.map((port, index) =>
    start(program, [
      ...["--bind", "127.0.0.1", "--port", port, "--dir", mkdtempSync(join(tempDir, "redis-"))],
      ...["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--repl-diskless-sync-delay", "0"],
      ...(index === 0 ? [] : ["--replicaof", "127.0.0.1", ports[0]]),
    ]),
  );
  const idleSockets = [];
  /** Sends commands, each an array of ASCII arguments, and returns their replies. Rejects on an error reply. */
  const pipeline = async (...commands) => {
    const socket = idleSockets.pop() ?? connect({ host: "127.0.0.1", port: ports[0], noDelay: true });
    // The reply to PING marks the end, which saves parsing the other replies.
    socket.write(`${commands.map(encodeRedisCommand).join("")}PING\r\n`);
    let replies = "";
    while (!replies.endsWith("+PONG\r\n")) {
      const part = socket.read();
      if (part) replies += part;
      else await once(socket, "readable");
      if (replies.startsWith("-")) throw new Error(`Redis rejected ${commands[0][0]}: ${replies}`);
    }
    idleSockets.push(socket);
    return replies;
  };
  /** @type {(command: unknown[], replicas?: number) => Promise<boolean>} */
  const write = async (command, replicas = 1) => {
    const replies = await pipeline(command, ["WAITAOF", 1, replicas, 5000]);
    if (Number(/\*2\r\n:1\r\n:(\d)/.exec(replies)?.[1] ?? 0) < replicas) {
      throw new Error(`Redis did not fsync a write: ${replies}`);
    }
    return true;
  };
  const put = (key, replicas) => write(["SET", key, VALUE], replicas);
  await eventually("the Redis replicas", () => put("ready", 2));
  return { name: `Redis ${redisVersion(program)}`, members, read: pipeline, write, put };
}
