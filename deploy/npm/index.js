// Locates the binary in the platform package that npm selected by `os` and `cpu`.

import { createRequire } from "node:module";

const machine = `${process.platform}-${process.arch}`;

function find() {
  try {
    return createRequire(import.meta.url).resolve(`kinfold-server-${machine}/kinfold`);
  } catch (cause) {
    const reason = `kinfold-server found no binary for ${machine}: the platform is unsupported, or optional dependencies were omitted`;
    throw new Error(reason, { cause });
  }
}

export const program = find();
