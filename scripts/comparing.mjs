// What the comparisons have in common: processes, kinfold's three nodes, and rounds in which all that is compared
// takes turns. Needs Linux, for /proc, and Node.js 20.

import { execFileSync, spawn } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

export const NAMES = ["a", "b", "c"];
export const KEYS = Array.from({ length: 3000 }, (_, number) => `k${number}`);
const AT_ONCE = Number(process.env.AT_ONCE ?? 32);
const ROUNDS = Number(process.env.ROUNDS ?? 5);
const ROUND_MS = Number(process.env.ROUND_MS ?? 4000);
// Linux counts processor time for /proc in hundredths of a second.
const TICK_US = 10_000;

export const folder = mkdtempSync(join(tmpdir(), "kinfold-compared-"));
const children = [];
process.on("SIGINT", () => process.exit(130));
process.on("exit", () => {
  for (const child of children) child.kill("SIGKILL");
  rmSync(folder, { recursive: true, force: true, maxRetries: 5 });
});

export function start(program, flags) {
  const child = spawn(program, flags, { stdio: "ignore" });
  children.push(child);
  return child;
}

/** Addresses on which nothing listened a moment ago. */
export async function freeAddresses(count) {
  const listen = () =>
    new Promise((done) => {
      const server = createServer().listen(0, "127.0.0.1", () => done(server));
    });
  const servers = await Promise.all(Array.from({ length: count }, listen));
  const addresses = servers.map((server) => `127.0.0.1:${server.address().port}`);
  await Promise.all(servers.map((server) => new Promise((done) => server.close(done))));
  return addresses;
}

/** Tries for a minute until `look` gives something. */
export async function until(what, look) {
  for (let tries = 0; tries < 600; tries++) {
    const found = await look().catch(() => undefined);
    if (found) return found;
    await sleep(100);
  }
  throw new Error(`not within a minute: ${what}`);
}

/** Connections that wait for a request, by their addresses. */
const idle = new Map();

function connection(host) {
  if (!idle.has(host)) idle.set(host, []);
  let socket;
  while ((socket = idle.get(host).pop())) if (socket.writable) return socket;
  socket = connect({ host: "127.0.0.1", port: host.split(":")[1], noDelay: true });
  socket.on("data", (part) => socket.take(part));
  socket.on("error", () => {});
  return socket.on("close", () => socket.fail(new Error(`${host} closed the connection`)));
}

/**
 * Returns a function for one exchange over HTTP/1.1 that has to succeed, and whose answer has a length; it takes
 * further lines for the head. Node's own client takes more time than the servers: they would wait for it, and be
 * measured at another load for each kind of request.
 */
export function sender(method, url, body, headers = {}) {
  const [, host, path] = /^http:\/\/([^/]+)(.*)$/.exec(url);
  let head = `${method} ${path || "/"} HTTP/1.1\r\ncontent-length: ${body?.length ?? 0}\r\nhost: ${host}\r\n`;
  for (const name in headers) head += `${name}: ${headers[name]}\r\n`;
  const whole = Buffer.from(`${head}\r\n${body ?? ""}`);
  return (lines) =>
    new Promise((done, fail) => {
      const socket = connection(host);
      let answer = "";
      socket.fail = fail;
      socket.take = (part) => {
        answer += part.toString("latin1");
        const start = answer.indexOf("\r\n\r\n") + 4;
        const fields = answer.slice(0, start);
        if (start < 4 || answer.length < start + Number(/content-length: (\d+)/i.exec(fields)?.[1] ?? 0)) return;
        /connection: close/i.test(fields) ? socket.end() : idle.get(host).push(socket);
        answer[9] === "2" ? done(answer.slice(start)) : fail(new Error(`${url}: ${answer}`));
      };
      socket.write(lines ? `${head}${lines}\r\n${body}` : whole);
    });
}

export const ask = (...request) => sender(...request)();

/** Sends for each key what `prepare` made for it the first time, with these further lines. */
export function prepared(prepare, lines = () => "") {
  const senders = new Map();
  return (key) => (senders.get(key) ?? senders.set(key, prepare(key)).get(key))(lines());
}

/** Three nodes with a table `strict`. A closed cluster serves the holder of the key that comes with it. */
export async function kinfold(program, isClosed = false) {
  const [addresses, home] = [await freeAddresses(3), mkdtempSync(join(folder, "kinfold-"))];
  const [secret, config] = [join(home, "secret"), join(home, "kinfold.toml")];
  const command = (...words) => execFileSync(program, words, { stdio: "pipe" });
  if (isClosed) command("access", "init", secret);
  writeFileSync(config, isClosed ? `[access]\nmode = "enforce"\nsecret_file = "${secret}"\n` : "");
  const members = NAMES.map((name, place) =>
    start(program, [
      ...["serve", "--log", "warn", "--name", name, "--listen", addresses[place], "--config", config],
      ...["--seeds", addresses.join(","), "--data-dir", join(home, name)],
    ]),
  );
  const first = `http://${addresses[0]}`;
  const create = ["access", "create", "all", "--allow", "read,write,define,observe:*", "--aws", "--json"];
  const make = async () => JSON.parse(command(...create, "--secret-file", secret, "--endpoint", first));
  await until("kinfold starts", () => Promise.all(addresses.map((it) => ask("GET", `http://${it}/readyz`))));
  const key = isClosed ? await until("a key", make) : null;
  const headers = key ? { authorization: `Bearer ${key.key}` } : {};
  const tell = async (method, path, body) => JSON.parse(await ask(method, `${first}/v1/${path}`, body, headers));
  await until("its members", async () => (await tell("GET", "cluster")).members.filter((it) => it.up).length === 3);
  await until("a table", () => tell("PUT", "tables/strict", '{"consistency":"strict"}'));
  await until("its copies", async () => (await tell("GET", "cluster")).strict.says.length === 0);
  /** The node that leads each key of a table. */
  const leaders = async (table) => {
    const urls = new Map();
    for (const key of KEYS) {
      const ring = await tell("GET", `cluster/ring/${table}/${key}`);
      urls.set(key, `http://${addresses[NAMES.indexOf(ring.preference_list[0].node)]}`);
    }
    return urls;
  };
  return { members, first, key, headers, tell, leaders };
}

function processorUs(members) {
  const ticks = members.map(({ pid }) => {
    const fields = readFileSync(`/proc/${pid}/stat`, "utf8").split(") ").pop().split(" ");
    return Number(fields[11]) + Number(fields[12]);
  });
  return ticks.reduce((sum, one) => sum + one) * TICK_US;
}

/** Asks for one round; in the first one for each key at least once. */
async function measure({ members, request }, least) {
  const [beforeUs, begun] = [processorUs(members), performance.now()];
  let count = 0;
  const work = async () => {
    while (count < least || performance.now() < begun + ROUND_MS) {
      await request(KEYS[count++ % KEYS.length]);
    }
  };
  await Promise.all(Array.from({ length: AT_ONCE }, work));
  const perSecond = (count * 1000) / (performance.now() - begun);
  // What a store puts off counts, too.
  await sleep(500);
  return { us: (processorUs(members) - beforeUs) / count, perSecond };
}

const median = (numbers) => numbers.toSorted((one, other) => one - other)[numbers.length >> 1];

/**
 * Measures kinds of requests in turns, and prints each beside the first. A kind has a name, the processes whose
 * time counts, and a function that asks for a key.
 */
export async function compare(kinds) {
  const rounds = kinds.map(() => []);
  // The first round warms up.
  for (let round = 0; round <= ROUNDS; round++) {
    console.error(`${kinds[0].name}: round ${round} of ${ROUNDS}`);
    for (const [place, kind] of kinds.entries()) {
      const measured = await measure(kind, round === 0 ? KEYS.length : 0);
      if (round > 0) rounds[place].push(measured);
    }
  }
  const row = (own) => {
    const ratio = (figure) => median(own.map((it, round) => it[figure] / rounds[0][round][figure]));
    return {
      "processor time, µs": Math.round(median(own.map((it) => it.us))),
      "times the first": Number(ratio("us").toFixed(2)),
      "a second": Math.round(median(own.map((it) => it.perSecond))),
      "duration, times the first": Number((1 / ratio("perSecond")).toFixed(2)),
    };
  };
  console.table(Object.fromEntries(kinds.map(({ name }, place) => [name, row(rounds[place])])));
}
