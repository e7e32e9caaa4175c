// Compares the fuel and CPU time of a merge in TypeScript with the built-in Rust module `cart-union`, on one node.
// Each item has two siblings and is read only once, so no result comes from a cache.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { join } from "node:path";

import { tempDir } from "../../tests/common/processes.mjs";
import { send } from "./http.mjs";
import { drain, measure } from "./measure.mjs";
import { startDefaultNodes } from "./systems.mjs";

const SOURCE = `type Cart = Record<string, number>;

export function merge(a: Cart, b: Cart): Cart {
  for (const [product, quantity] of Object.entries(b)) {
    a[product] = Math.max(a[product] ?? quantity, quantity);
  }
  return a;
}
`;
/** The modules by language. Each has a table of the same name. */
const MODULES = { Rust: "cart-union", TypeScript: "cart-ts" };
/** Each size has enough reads to take dozens of CPU clock ticks. */
const SIZES = [
  { products: 4, reads: 2000 },
  { products: 60, reads: 600 },
  { products: 600, reads: 150 },
];

/** Returns a cart with consecutive products, as canonical JSON. */
function cart(first, length) {
  const entries = Array.from({ length }, (_, number) => [`product-${1000 + first + number}`, 1]);
  return JSON.stringify(Object.fromEntries(entries));
}

async function fuelConsumed(node, module) {
  const metrics = await (await fetch(`${node.url}/metrics`)).text();
  return Number(new RegExp(`^kinfold_reconciler_fuel_total\\{name="${module}"\\} (\\S+)`, "m").exec(metrics)[1]);
}

/** Measures reads that merge two carts, which share half of their products. */
async function measureMerge(node, module, { products, reads }) {
  const url = (key) => `${node.url}/v1/tables/${module}/items/${products}-${key}`;
  const forEachKey = (request, concurrency) =>
    measure({ members: [node], request }, { concurrency, durationMs: 0, minRequests: reads, settle: drain });
  for (const sibling of [cart(0, products), cart(products / 2, products)]) {
    await forEachKey((key) => send("PUT", url(key), sibling, { "content-type": "application/json" }), 32);
  }

  const merged = cart(0, products * 1.5);
  const fuelBefore = await fuelConsumed(node, module);
  const { us } = await forEachKey(async (key) => assert.equal(await send("GET", url(key)), merged), 1);
  const fuel = ((await fuelConsumed(node, module)) - fuelBefore) / reads;
  return { fuel: Math.round(fuel), "CPU time, µs": Math.round(us) };
}

/** @param {string} program The kinfold binary. */
export async function compareTypeScript(program) {
  const command = (...args) => execFileSync(program, args, { stdio: ["ignore", "ignore", "inherit"] });
  const project = join(tempDir, MODULES.TypeScript);
  command("reconciler", "new", MODULES.TypeScript, "--path", project, "--lang", "ts");
  writeFileSync(join(project, "src/index.ts"), SOURCE);
  command("reconciler", "build", project);

  const [node] = (await startDefaultNodes(program, { count: 1 })).nodes;
  command("reconciler", "push", join(project, `${MODULES.TypeScript}.wasm`), "--endpoint", node.url);
  for (const reconciler of Object.values(MODULES)) {
    await send("PUT", `${node.url}/v1/tables/${reconciler}`, JSON.stringify({ n: 1, reconciler }));
  }
  const rows = {};
  for (const size of SIZES) {
    for (const [language, module] of Object.entries(MODULES)) {
      rows[`${cart(0, size.products).length} bytes, ${language}`] = await measureMerge(node, module, size);
    }
  }
  console.table(rows);
}
