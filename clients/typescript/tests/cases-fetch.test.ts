// Runs the conformance cases with `fetch`, which the client uses once a program has replaced it.

const builtIn = globalThis.fetch;
globalThis.fetch = (input, init) => builtIn(input, init);

await import("./cases.test.js");

export {};
