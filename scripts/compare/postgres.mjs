// Starts a PostgreSQL primary with two standbys. A commit waits for an fsync on the primary and on one standby.
// The client is hand-written, because with the `pg` package the load generator limits the throughput of small reads.

import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { chmodSync, chownSync, mkdirSync, realpathSync } from "node:fs";
import { connect } from "node:net";
import { dirname, join } from "node:path";

import { eventually, freeAddresses, start, tempDir } from "../../tests/common/processes.mjs";

const USER = "bench";
/** PostgreSQL refuses to run as root, so root starts it as this user and group. */
const UNPRIVILEGED_ID = 65534;
const PROTOCOL_VERSION = 3 << 16;
/** The message that ends each response: ReadyForQuery, outside of a transaction. */
const READY = "Z\0\0\0\x05I";
/** Each connection prepares these. An operation is a merge patch of top-level fields. */
const STATEMENTS = `
  PREPARE get (text) AS SELECT document FROM documents WHERE key = $1;
  PREPARE put (text, jsonb) AS INSERT INTO documents VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET document = $2;
  PREPARE post (text, jsonb) AS UPDATE documents SET document = document || $2 WHERE key = $1`;

/** Frames a message. The first one of a connection has no type. */
function message(type, body) {
  const length = Buffer.alloc(4);
  length.writeUInt32BE(body.length + 4);
  return Buffer.concat([Buffer.from(type), length, body]);
}

/** Sends a message, and returns the response as text. Rejects on an error. */
async function exchange(socket, request) {
  socket.write(request);
  let response = "";
  while (!response.endsWith(READY)) {
    const part = socket.read();
    if (part) response += part.toString("latin1");
    else await once(socket, "readable");
    if (/\0V(ERROR|FATAL)\0/.test(response)) throw new Error(`PostgreSQL rejected a request: ${response}`);
  }
  return response;
}

const query = (socket, sql) => exchange(socket, message("Q", Buffer.from(`${sql}\0`)));

async function open(port) {
  const socket = connect({ host: "127.0.0.1", port, noDelay: true });
  const startup = Buffer.from(`....user\0${USER}\0database\0postgres\0\0`);
  startup.writeUInt32BE(PROTOCOL_VERSION);
  await exchange(socket, message("", startup));
  return socket;
}

/**
 * Starts the servers with default settings, and creates a table of `jsonb` documents.
 * @param {string} program `postgres`, beside `initdb` and `pg_basebackup`.
 */
export async function startPostgres(program) {
  const root = join(tempDir, "postgres");
  const options = { cwd: root, stdio: "ignore" };
  mkdirSync(root);
  if (process.getuid() === 0) {
    options.uid = options.gid = UNPRIVILEGED_ID;
    chmodSync(tempDir, 0o711);
    chownSync(root, UNPRIVILEGED_ID, UNPRIVILEGED_ID);
  }
  const tools = dirname(realpathSync(program));
  const run = (tool, ...args) => execFileSync(join(tools, tool), ["--username", USER, ...args], options);
  const ports = (await freeAddresses(3)).map((address) => address.split(":")[1]);
  const serve = (port, ...args) =>
    start(program, ["-D", port, "-h", "127.0.0.1", "-p", port, "-k", "", ...args], options);
  const [primary, ...standbys] = ports;
  run("initdb", "--pgdata", primary, "--auth", "trust", "--encoding", "UTF8", "--locale", "C");
  const members = [serve(primary, "-c", "synchronous_standby_names=ANY 1 (*)")];
  const admin = await eventually("PostgreSQL", () => open(primary));
  for (const port of standbys) {
    const source = ["--host", "127.0.0.1", "--port", primary];
    run("pg_basebackup", "--pgdata", port, "--write-recovery-conf", "--checkpoint", "fast", ...source);
    members.push(serve(port));
  }
  // This commit returns only once a standby has it.
  await query(admin, "CREATE TABLE documents (key text PRIMARY KEY, document jsonb NOT NULL)");

  const idleSockets = [];
  const prepared = async () => {
    const socket = await open(primary);
    await query(socket, STATEMENTS);
    return socket;
  };
  /** Runs the statement for an HTTP method. Neither the key nor the body may contain a single quote. */
  const execute = async (method, key, body) => {
    const socket = idleSockets.pop() ?? (await prepared());
    const response = await query(socket, `EXECUTE ${method} ('${key}'${body ? `, '${body}'` : ""})`);
    idleSockets.push(socket);
    if (!response.endsWith(` 1\0${READY}`)) throw new Error(`PostgreSQL has no document ${key}`);
  };
  const version = /\d+\.\d+/.exec(execFileSync(program, ["--version"]))[0];
  /** Returns the command line of a client program, such as `psql`, for the primary. */
  const client = (tool, ...args) => {
    const login = ["--host", "127.0.0.1", "--port", primary, "--username", USER, "--dbname", "postgres"];
    return [join(tools, tool), ...login, ...args];
  };
  return { name: `PostgreSQL ${version}`, members, execute, client, sql: (text) => query(admin, text) };
}
