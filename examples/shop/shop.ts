// A shop with sessions, carts, profiles and orders. It keeps working when a node fails.
// Start `kinfold dev`, then in clients/typescript: npm ci && npx tsx ../../examples/shop/shop.ts
// ada

import { Client } from "kinfold-client";

const dev = "http://127.0.0.1:8101,http://127.0.0.1:8102,http://127.0.0.1:8103";
const client = new Client(process.env.KINFOLD_ENDPOINT ?? dev);
const sessions = client.table<{ customer: string }>("sessions"); // items expire after their TTL
const carts = client.cart("carts"); // concurrent additions are merged
const people = client.map<{ name: string; theme: "light" | "dark" }>("people");
const orders = client.table<Record<string, number>>("events"); // by customer and time

async function visit(customer: string) {
  const session = crypto.randomUUID();
  await sessions.put(session, { customer }, { expires: "30min" });

  // Concurrent edits to different fields are both kept.
  const edits = [{ name: customer }, { theme: "dark" }] as const;
  await Promise.all(edits.map((fields) => people.set(customer, fields)));

  await carts.add(customer, "apple", 2);
  await carts.add(customer, "pear");
  await carts.remove(customer, "pear");

  const { value = {}, context } = await carts.table.get(customer);
  await orders.put([customer, new Date().toISOString()], value);
  await carts.clear(customer, { context }); // additions since the read survive

  const history: unknown[] = [];
  for await (const order of orders.list(customer, { reverse: true })) history.push(order.value);
  const { expires } = await sessions.get(session);
  return { customer, expires, profile: await people.get(customer), history };
}

async function main(customers: string[]) {
  for (const customer of customers) console.log(JSON.stringify(await visit(customer)));
}
main(process.argv.slice(2));
