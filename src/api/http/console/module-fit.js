/**
 * Chooses the table for a module's dry run.
 */

/** @typedef {import('./types.js').Module} Module */
/** @typedef {import('./types.js').Table} Table */

/**
 * The name and kind of a module, which need not be installed.
 * @typedef {{ name: string, kind: string }} Candidate
 */

/** The size of a component's magic number and version. */
const PREAMBLE_BYTES = 8;
/** The id of a component's export sections. */
const EXPORT_SECTION = 11;

/**
 * Returns the contents of a WebAssembly component's export sections, which have the names of its
 * interfaces as text. Each section is an id, a size in LEB128, and that many bytes.
 * @param {Uint8Array} bytes
 */
function exportSections(bytes) {
  let text = '';
  for (let offset = PREAMBLE_BYTES; offset < bytes.length; ) {
    const id = bytes[offset++];
    let size = 0;
    for (let scale = 1, byte = 0x80; byte >= 0x80; scale *= 0x80) {
      byte = bytes[offset++] ?? 0;
      size += (byte & 0x7f) * scale;
    }
    if (id === EXPORT_SECTION) text += new TextDecoder().decode(bytes.subarray(offset, offset + size));
    offset += size;
  }
  return text;
}

/**
 * Returns the name under which a module file is uploaded by default.
 * @param {File} file
 */
export function defaultModuleName(file) {
  return file.name
    .replace(/\.wasm$/u, '')
    .replace(/[^\w-]+/gu, '-')
    .toLowerCase();
}

/**
 * Describes a module file by the interfaces that it exports.
 * @param {File} file
 * @returns {Promise<Candidate>}
 */
export async function describeFile(file) {
  const exports = exportSections(await file.bytes());
  const has = (/** @type {string} */ name) => exports.includes(`kinfold:reconciler/${name}@`);
  const kind = has('data-type') ? 'data-type' : has('reconcile') ? 'reconciler' : 'validator';
  return { name: defaultModuleName(file), kind };
}

/**
 * Returns the first table that uses a module of this name. A reconciler also fits any eventual table
 * without a data type, and preferably one that has a reconciler. Returns undefined if no table fits.
 * @param {Candidate} candidate
 * @param {Table[]} tables
 * @param {Module[]} modules
 */
export function fittingTable({ name, kind }, tables, modules) {
  const user = tables.find((table) => table.reconciler === name);
  if (user || kind !== 'reconciler') return user;
  const reconcilers = modules.filter((module) => module.kind === kind).map((module) => module.name);
  const eventual = tables.filter(({ consistency }) => consistency !== 'strict');
  return (
    eventual.find(({ reconciler }) => reconcilers.includes(reconciler ?? '')) ??
    eventual.find(({ reconciler }) => (reconciler ?? 'none') === 'none')
  );
}
