// Checks that the client and the TypeScript module SDK keep every released public name.

import assert from "node:assert/strict";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";
import { DeduplicationExpired, OutcomeForgotten, Refused, Rejected } from "../src/index.js";
import { publicNames } from "./public-names.js";

const RELEASES = new URL("../../../tests/released/", import.meta.url);

for (const library of ["client", "sdk"] as const) {
  test(`the ${library} keeps its released names`, async () => {
    const released = readdirSync(RELEASES)
      .map((release) => new URL(`${release}/names/typescript-${library}.txt`, RELEASES))
      .filter((list) => existsSync(list))
      .flatMap((list) => readFileSync(list, "utf8").trim().split("\n"));
    assert.notEqual(released.length, 0);
    const current = new Set(await publicNames(library));
    const missing = [...new Set(released)].filter((name) => !current.has(name));
    assert.deepEqual(missing, [], `restore these released names as aliases: ${missing.join(", ")}`);
  });
}

for (const [name, Released, Current] of [
  ["Refused", Refused, Rejected],
  ["OutcomeForgotten", OutcomeForgotten, DeduplicationExpired],
] as const) {
  test(`${Current.name} works under its released name, ${name}`, () => {
    assert.equal(Released, Current);
    const error = new Current(409, "code", "detail", false);
    assert.ok(error instanceof Released);
    assert.equal(error.name, name);
  });
}
