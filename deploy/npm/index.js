// Locates the binary in the platform package that npm selected by `os` and `cpu`.

import { createRequire } from "node:module";

const platform = `${process.platform}-${process.arch}`;

function findBinary() {
  try {
    return createRequire(import.meta.url).resolve(`kinfold-server-${platform}/kinfold`);
  } catch (cause) {
    const reason = `kinfold-server found no binary for ${platform}: the platform is unsupported, or optional dependencies were omitted`;
    throw new Error(reason, { cause });
  }
}

export const program = findBinary();
