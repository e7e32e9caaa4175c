#!/usr/bin/env node
// What the DynamoDB API costs beside kinfold's own, on three nodes: open, and with signatures beside keys. Then
// `kinfold dynamodb` beside emulators, all of them one process and in memory.
//
//   cargo build --release --features jemalloc
//   scripts/compare-dynamodb.mjs target/release/kinfold "dynalite --host 127.0.0.1 --port" "moto_server --port"
//
// Each emulator is a command that takes its port last. Items have some 900 bytes in ten attributes; 32 requests
// are under way at a time, each at the node that leads its item. Writes are named, as clients and SDKs do it.

import { createHash, createHmac, randomUUID } from "node:crypto";
import { basename } from "node:path";
import { compare, freeAddresses, kinfold, prepared, sender, start, until } from "./comparing.mjs";

const [program, ...emulators] = process.argv.slice(2);
if (!program) {
  console.error("name the program: scripts/compare-dynamodb.mjs KINFOLD [EMULATOR...]");
  process.exit(2);
}
const ATTRIBUTES = Object.fromEntries([..."abcdefghi"].map((name) => [name, { S: name.repeat(85) }]));
const item = (key) => ({ ...ATTRIBUTES, pk: { S: key } });
const ANY = { aws_access_key_id: "any", aws_secret_access_key: "any" };

/** Signs a request as SDKs do it, and returns a function that sends it. That works for a quarter of an hour. */
function signed(url, key, operation, request) {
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
  // Each write gets its name when it is sent.
  if (operation !== "PutItem") headers["amz-sdk-invocation-id"] = randomUUID();
  return sender("POST", url, body, headers);
}

const named = (header) => () => `${header}: ${randomUUID()}\r\n`;

/** Makes the table, and returns the two kinds of requests. */
async function served(name, members, urlOf, credentials = ANY) {
  const table = {
    KeySchema: [{ AttributeName: "pk", KeyType: "HASH" }],
    AttributeDefinitions: [{ AttributeName: "pk", AttributeType: "S" }],
    BillingMode: "PAY_PER_REQUEST",
  };
  const put = (key) => signed(urlOf(key), credentials, "PutItem", { Item: item(key) });
  const get = (key) => signed(urlOf(key), credentials, "GetItem", { Key: { pk: { S: key } }, ConsistentRead: true });
  await until(`${name} starts`, signed(urlOf("k0"), credentials, "CreateTable", table));
  await until("its table", put("k0"));
  return [
    { name: `PutItem, ${name}`, members, request: prepared(put, named("amz-sdk-invocation-id")) },
    { name: `GetItem, ${name}`, members, request: prepared(get) },
  ];
}

for (const isClosed of [false, true]) {
  const { members, key, headers, leaders, first } = await kinfold(program, isClosed);
  const strict = await leaders("strict");
  let urls = new Map();
  const kinds = await served(isClosed ? "signed" : "open", members, (it) => urls.get(it) ?? first, key ?? ANY);
  urls = await leaders("items");
  const path = (it) => `${strict.get(it)}/v1/tables/strict/items/${it}`;
  const put = (it) => sender("PUT", path(it), JSON.stringify(item(it)), { ...headers, "kinfold-attempt": "1" });
  const get = (it) => sender("GET", path(it), null, headers);
  await compare([{ name: "PUT", members, request: prepared(put, named("idempotency-key")) }, kinds[0]]);
  await compare([{ name: "GET", members, request: prepared(get) }, kinds[1]]);
  for (const member of members) member.kill("SIGKILL");
}

const singles = [];
for (const [command, ...flags] of [[program, "dynamodb", "--port"], ...emulators.map((it) => it.split(" "))]) {
  const [address] = await freeAddresses(1);
  const members = [start(command, [...flags, address.split(":")[1]])];
  singles.push(await served(basename(command), members, () => `http://${address}`));
}
for (const place of [0, 1]) await compare(singles.map((kinds) => kinds[place]));
process.exit(0);
