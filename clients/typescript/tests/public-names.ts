// Lists the public names of the client and of the TypeScript module SDK, as the compiler sees them.
// To print a list, build the client and run `npx tsx tests/public-names.ts client` (or `sdk`).

import { existsSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { API, type Checker, SymbolFlags, type Symbol as TypeScriptSymbol } from "typescript/sync";

const resolve = (path: string): string => fileURLToPath(new URL(path, import.meta.url));

/** Returns the path of a symbol and the paths of its members, including inherited ones. */
function namesOf(checker: Checker, prefix: string, exported: TypeScriptSymbol): string[] {
  const path = prefix + exported.name;
  const symbol = exported.flags & SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
  if (symbol.flags & SymbolFlags.Namespace) {
    const members = checker.getExportsOfModule(symbol);
    return [path, ...members.flatMap((member) => namesOf(checker, `${path}.`, member))];
  }
  const type =
    symbol.flags & SymbolFlags.Type
      ? checker.getDeclaredTypeOfSymbol(symbol)
      : checker.getTypeOfSymbol(symbol);
  const members = (type.isUnionType() ? type.getTypes() : [type])
    .flatMap((alternative) => checker.getPropertiesOfType(alternative))
    .filter(({ name }) => /^[a-z]/i.test(name))
    // Omit the members of built-in types, such as strings and errors.
    .filter(({ declarations }) => !declarations.some((node) => /\/lib\.[\w.]+$/.test(node.path)));
  return [path, ...members.map(({ name }) => `${path}.${name}`)];
}

/** Returns the names that a declaration file exports, or declares globally if it is no module. */
function declaredNames(file: string, prefix = ""): string[] {
  if (!existsSync(file)) return [];
  const api = new API();
  try {
    const { checker } = api.createProgram([file], { lib: ["es2022"], types: [] }).getProject();
    const module = checker.getSymbolOfSourceFile(file);
    const meaning = SymbolFlags.Value | SymbolFlags.Type | SymbolFlags.Namespace;
    const symbols = module
      ? checker.getExportsOfModule(module)
      : checker
          .getSymbolsInScope({ document: file, position: 0 }, meaning)
          .filter(({ declarations }) => declarations[0]?.path.toLowerCase() === file.toLowerCase());
    return symbols.flatMap((symbol) => namesOf(checker, prefix, symbol));
  } finally {
    api.close();
  }
}

/** Returns the sorted public names of the built client or of the module SDK. */
export async function publicNames(library: "client" | "sdk"): Promise<string[]> {
  const names =
    library === "sdk"
      ? declaredNames(resolve("../../../src/cli/reconciler/javascript/sdk/globals.d.ts"))
      : [
          ...declaredNames(resolve("../dist/index.d.ts")),
          ...declaredNames(resolve("../testing.d.ts"), "testing."),
          // A class that becomes a type-only export breaks `new` and `instanceof`.
          ...Object.keys(await import("../dist/index.js")).map((name) => `${name} (value)`),
        ];
  return [...new Set(names)].sort();
}

const [, script, library] = process.argv;
if (script === fileURLToPath(import.meta.url)) {
  if (library !== "client" && library !== "sdk") throw new Error("expected `client` or `sdk`");
  console.log((await publicNames(library)).join("\n"));
}
