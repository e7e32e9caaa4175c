// The two ways in which the client sends requests in Node.js.

import type { ClientOptions } from "../src/index.js";

export interface TestTransport {
  name: string;
  /** The client options that select the transport. */
  options: ClientOptions;
  /** The same options as source code, for a child process. */
  source: string;
}

export const TRANSPORTS: readonly TestTransport[] = [
  { name: "dispatcher", options: {}, source: "{}" },
  { name: "fetch", options: { fetch }, source: "{ fetch }" },
];
