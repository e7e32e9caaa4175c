// Starts three-member clusters of kinfold, etcd and Redis. Each fsyncs a write on a majority before it responds.

import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync } from "node:fs";
import http2 from "node:http2";
import { connect } from "node:net";
import { join } from "node:path";

import { Cluster, DEFAULT_PARTITIONS } from "../../tests/common/cluster.mjs";
import { eventually, freeAddresses, start, tempDir } from "../../tests/common/processes.mjs";
import { send } from "./http.mjs";
import { KEYS, VALUE } from "./measure.mjs";

const NAMES = ["a", "b", "c"];

/** Starts three nodes with the table `strict`. `withAuth` enforces authentication and creates an access key. */
export async function startKinfold(program, withAuth = false) {
  const secret = join(tempDir, "secret");
  const command = (...args) => execFileSync(program, args, { stdio: "pipe" });
  if (withAuth) command("access", "init", secret);
  const config = withAuth ? `[access]\nmode = "enforce"\nsecret_file = "${secret}"\n` : "";
  const cluster = await Cluster.start({ config, partitions: DEFAULT_PARTITIONS, command: [program] });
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

/**
 * Starts a Redis primary with two replicas. `put` waits until the primary and one replica have fsynced the value.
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
  /** @type {(key: string, replicas?: number) => Promise<boolean>} */
  const put = async (key, replicas = 1) => {
    const socket = idleSockets.pop() ?? connect({ host: "127.0.0.1", port: ports[0], noDelay: true });
    socket.write(`SET ${key} ${VALUE}\r\nWAITAOF 1 ${replicas} 5000\r\n`);
    let reply = "";
    // The replies take four lines. An error takes one, which starts with a minus sign.
    while (reply.split("\r\n").length <= 4 && !/^-/m.test(reply)) reply += await once(socket, "data");
    if (Number(/^\+OK\r\n\*2\r\n:1\r\n:(\d)/.exec(reply)?.[1] ?? 0) < replicas) {
      throw new Error(`Redis did not fsync a write: ${reply}`);
    }
    idleSockets.push(socket);
    return true;
  };
  await eventually("the Redis replicas", () => put("ready", 2));
  const version = /v=(\S+)/.exec(execFileSync(program, ["--version"]))[1];
  return { name: `Redis ${version}`, members, put };
}
