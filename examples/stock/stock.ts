// Forty concurrent buyers compete for ten lamps, and exactly ten succeed.
// Start `kinfold dev`, then in clients/typescript:
// npm ci && npx tsx ../../examples/stock/stock.ts lamp

import { Client, OperationRefused } from "kinfold-client";

const dev = "http://127.0.0.1:8101,http://127.0.0.1:8102,http://127.0.0.1:8103";
const client = new Client(process.env.KINFOLD_ENDPOINT ?? dev);
const stock = client.counter("stock");

async function buy(product: string): Promise<boolean> {
  try {
    await stock.add(product, -1); // resolves to the remaining stock
    return true;
  } catch (error) {
    if (error instanceof OperationRefused) return false;
    throw error;
  }
}

async function main(products: string[]) {
  await client.ensureTable("stock", { consistency: "strict", reconciler: "counter" });
  for (const product of products) {
    await stock.set(product, 10, { min: 0 }); // the counter can never go below 0
    const bought = await Promise.all(Array.from({ length: 40 }, () => buy(product)));
    const sold = bought.filter((succeeded) => succeeded).length;
    console.log(`${product}: ${sold} sold, ${await stock.get(product)} left`);
  }
}
main(process.argv.slice(2));
