// Gives a JavaScript module debug output, although a module cannot import anything.
//
// A node receives text through `memory.grow`, which JavaScript cannot execute. The module therefore
// imports the interface below. componentize-qjs replaces every `wasi:` import with a stub that
// traps, and `implementPrint` then replaces the body of the stub for `print`.

/** The WIT package of the imports that environment.mjs uses. */
export const DEBUG_WIT = `package wasi:kinfold {
  interface debug { print: func(chunk: u32); trap: func(); }
}`;

const PRINT_EXPORT = 'cm32p2|wasi:kinfold/debug|print';
/** No locals; local.get 0; memory.grow 0; drop; end. */
const PRINT_BODY = Buffer.from([0x00, 0x20, 0x00, 0x40, 0x00, 0x1a, 0x0b]);
const HEADER_BYTES = 8;
const COMPONENT_SECTION = { coreModule: 1, component: 4 };
const MODULE_SECTION = { export: 7, code: 10 };

/** Reads the LEB128 integers and length-prefixed byte strings of the WebAssembly format. */
class Reader {
  constructor(bytes, offset = 0) {
    this.bytes = bytes;
    this.offset = offset;
  }

  integer() {
    const byte = this.bytes[this.offset++];
    return byte & 0x80 ? (byte & 0x7f) + 128 * this.integer() : byte;
  }

  sized() {
    const length = this.integer();
    this.offset += length;
    return this.bytes.subarray(this.offset - length, this.offset);
  }
}

const leb128 = (number) => (number < 128 ? [number] : [number | 0x80, ...leb128(number >>> 7)]);
const sized = (bytes) => [Buffer.from(leb128(bytes.length)), bytes];

function mapSections(binary, transform) {
  const reader = new Reader(binary, HEADER_BYTES);
  const parts = [binary.subarray(0, HEADER_BYTES)];
  while (reader.offset < binary.length) {
    const id = reader.integer();
    parts.push(Buffer.of(id), ...sized(transform(id, reader.sized())));
  }
  return Buffer.concat(parts);
}

function patchModule(binary) {
  let bodyIndex;
  return mapSections(binary, (id, section) => {
    const reader = new Reader(section);
    if (id === MODULE_SECTION.export) {
      for (let count = reader.integer(); count > 0; count--) {
        const [name, , index] = [reader.sized(), reader.integer(), reader.integer()];
        if (String(name) !== PRINT_EXPORT) continue;
        // Imported functions have an index but no body.
        const imports = WebAssembly.Module.imports(new WebAssembly.Module(binary));
        bodyIndex = index - imports.filter(({ kind }) => kind === 'function').length;
      }
    }
    if (id !== MODULE_SECTION.code || bodyIndex === undefined) return section;
    const bodies = Array.from({ length: reader.integer() }, () => reader.sized());
    bodies[bodyIndex] = PRINT_BODY;
    return Buffer.concat([Buffer.from(leb128(bodies.length)), ...bodies.flatMap(sized)]);
  });
}

function patchComponent(binary) {
  return mapSections(binary, (id, section) => {
    if (!section.includes(PRINT_EXPORT)) return section;
    if (id === COMPONENT_SECTION.component) return patchComponent(section);
    return id === COMPONENT_SECTION.coreModule ? patchModule(section) : section;
  });
}

/** Returns the component with a working `print`. Throws if it has no such stub. */
export function implementPrint(component) {
  const patched = patchComponent(component);
  if (patched.equals(component)) {
    throw new Error('unsupported version of componentize-qjs; restore the one in package.json');
  }
  return patched;
}
