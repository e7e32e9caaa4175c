// Generates values for the law check from a schema. Small pools make the values collide often.

const WORDS = ['fig', 'nut', 'pear', 'plum'];
/** Below this depth, collections are empty and optional fields absent, so that recursion ends. */
const MAX_DEPTH = 4;

/** Returns a function that generates values of the schema's type, deterministically from `seed`. */
export function sampleGenerator(rootSchema, seed) {
  let state = Number(BigInt.asUintN(32, seed));
  // A linear congruential generator, of which only the high bits are used.
  function below(bound) {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return Math.floor((state / 2 ** 32) * bound);
  }
  const pick = (choices) => choices[below(choices.length)];

  function generate(schema, depth) {
    const isDeep = depth >= MAX_DEPTH;
    const leaves = isDeep ? schema.filter((type) => !type.tuple && !type.required?.length) : [];
    const type = pick(leaves.length > 0 ? leaves : schema);
    const child = (childSchema) => generate(childSchema, depth + 1);
    const several = (create) => Array.from({ length: isDeep ? 0 : below(4) }, create);
    switch (type?.kind) {
      case 'null':
        return null;
      case 'boolean':
        return type.literal ?? below(2) === 0;
      case 'number':
        return type.literal ?? below(5);
      case 'bigint':
        return pick([0n, 1n, 2n, 2n ** 53n, 2n ** 53n + 1n]);
      case 'string':
        return type.literal ?? pick(WORDS);
      case 'bytes':
        return Uint8Array.from(several(() => below(5)));
      case 'array':
        return type.tuple?.map(child) ?? several(() => child(type.element));
      case 'object': {
        const entries = type.rest ? several(() => [pick(WORDS), child(type.rest)]) : [];
        for (const [key, field] of Object.entries(type.fields)) {
          if (type.required.includes(key) || (!isDeep && below(2))) entries.push([key, child(field)]);
        }
        return Object.fromEntries(entries);
      }
    }
  }
  return () => generate(rootSchema, 0);
}
