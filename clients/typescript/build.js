// Builds the package as one dependency-free module with type declarations. npm also runs this
// script when installing from this directory, where the build tools may be missing.

import { execSync } from "node:child_process";
import { existsSync } from "node:fs";

if (!existsSync("node_modules/typescript")) {
  execSync("npm ci --ignore-scripts", { stdio: "inherit" });
}
execSync("npx tsc --emitDeclarationOnly", { stdio: "inherit" });

const { build } = await import("esbuild");
await build({
  entryPoints: ["src/index.ts"],
  outfile: "dist/index.js",
  bundle: true,
  format: "esm",
  target: "es2022",
});
