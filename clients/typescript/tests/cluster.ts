// Test clusters with tables.

import { Cluster } from "../../../tests/common/cluster.mjs";

export { eventually, freeAddresses } from "../../../tests/common/processes.mjs";
export { Cluster };

/** Starts a healthy cluster. `config` is appended to each node's config file. */
export async function startCluster(count: number, config: string): Promise<Cluster> {
  const cluster = await Cluster.start({ count, config });
  await cluster.waitUntilHealthy();
  return cluster;
}

/** Formats table definitions as TOML. */
export function tables(definitions: Record<string, Record<string, unknown>>): string {
  return Object.entries(definitions)
    .map(([name, settings]) => {
      const lines = Object.entries(settings).map(([key, value]) => `${key} = ${toToml(value)}`);
      return [`[tables.${name}]`, ...lines, ""].join("\n");
    })
    .join("\n");
}

/** Formats a setting. Only objects have a different syntax in TOML and JSON. */
function toToml(value: unknown): string {
  if (typeof value !== "object" || value === null || Array.isArray(value))
    return JSON.stringify(value);
  const fields = Object.entries(value).map(([key, field]) => `"${key}" = ${toToml(field)}`);
  return `{${fields.join(", ")}}`;
}
