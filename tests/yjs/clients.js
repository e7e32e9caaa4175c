// Yjs clients, and requests to the nodes that serve them.

import assert from "node:assert/strict";
import { once } from "node:events";
import { afterEach } from "node:test";
import * as decoding from "lib0/decoding";
import * as encoding from "lib0/encoding";
import * as prng from "lib0/prng";
import WebSocket from "ws";
import { WebsocketProvider } from "y-websocket";
import * as Y from "yjs";
import { eventually, until } from "../common/processes.mjs";

// Each provider listens for the process's exit.
process.setMaxListeners(0);

const cleanups = [];
afterEach(() => {
  for (const cleanup of cleanups.splice(0)) cleanup();
});

/** Sends a request. A body that is not bytes is sent as JSON. */
export function request(node, method, path, body, headers = {}) {
  const isBytes = body instanceof Uint8Array;
  return fetch(`${node.url}/v1/${path}`, {
    method,
    body: isBytes ? body : JSON.stringify(body),
    headers: { "content-type": `application/${isBytes ? "octet-stream" : "json"}`, ...headers },
  });
}

/** Like `request`, but fails unless the response is a success. */
export async function send(...args) {
  const response = await request(...args);
  if (!response.ok) assert.fail(`${args[1]} ${args[2]}: ${await response.text()}`);
  return response;
}

/** Creates or changes a table with the `yjs` data type. */
export const setTable = (node, name, settings = {}, headers = {}) =>
  send(node, "PUT", `tables/${name}`, { reconciler: "yjs", ...settings }, headers);

/** Returns the stored document as one update. */
export async function storedUpdate(node, room, table = "docs", headers = {}) {
  const path = `tables/${table}/items/${encodeURIComponent(room)}`;
  return new Uint8Array(await (await send(node, "GET", path, undefined, headers)).arrayBuffer());
}

export function documentOf(update) {
  const doc = new Y.Doc();
  Y.applyUpdate(doc, update);
  return doc;
}

/** Waits until the stored document has this text. `where` is the arguments of `storedUpdate`. */
export function expectStored(text, ...where) {
  return eventually(`"${text.slice(0, 40)}" is stored`, async () => {
    assert.equal(documentOf(await storedUpdate(...where)).getText("text").toString(), text);
    return true;
  });
}

/** Returns an update with which a new client inserts `text`. */
export function insertion(text) {
  const doc = new Y.Doc();
  doc.getText("text").insert(0, text);
  return Y.encodeStateAsUpdate(doc);
}

/** Returns the value of a metric, or 0 if it has no such series. */
export async function metric(node, series) {
  const lines = (await (await fetch(`${node.url}/metrics`)).text()).split("\n");
  return Number(lines.find((line) => line.startsWith(`${series} `))?.split(" ").at(-1) ?? 0);
}

const endpoint = (node, table) => `ws://${node.address}/v1/tables/${table}/yjs`;

/** A user with the unmodified provider. It is destroyed at the end of the test. */
export class Editor {
  /** The code and reason of each close that the provider did not start. */
  closes = [];

  constructor(node, room, { table = "docs", params, protocols, doc = new Y.Doc() } = {}) {
    const options = { WebSocketPolyfill: WebSocket, disableBc: true, params, protocols };
    this.doc = doc;
    this.text = doc.getText("text");
    this.provider = new WebsocketProvider(endpoint(node, table), room, doc, options);
    this.provider.on("connection-close", (event) => event && this.closes.push({ code: event.code, reason: event.reason }));
    cleanups.push(() => this.destroy());
  }

  static async open(...args) {
    const editor = new Editor(...args);
    await until("the client is synchronized", () => editor.provider.synced);
    return editor;
  }

  /** Uses another node from the next reconnection on, as a load balancer would. */
  moveTo(node) {
    this.provider.serverUrl = endpoint(node, "docs");
  }

  append(text) {
    this.text.insert(this.text.length, text);
  }

  /** The names in the presence of all clients, sorted. */
  get names() {
    const states = [...this.provider.awareness.getStates().values()];
    return states.flatMap(({ name }) => name ?? []).sort();
  }

  async expectText(expected) {
    const hasText = until("the text arrives", () => this.text.toString() === expected);
    await hasText.catch(() => assert.equal(this.text.toString(), expected));
  }

  /** Waits for the node to close the socket, and checks why. */
  async expectClose(code, reason) {
    const event = await until("the socket is closed", () => this.closes[0]);
    assert.equal(event.code, code, event.reason);
    assert.match(event.reason, reason);
  }

  destroy() {
    this.provider.destroy();
    this.doc.destroy();
  }
}

/** Opens a socket without a provider. Returns the HTTP response instead if the handshake fails. */
export function openSocket(node, room, { table = "docs", headers } = {}) {
  const socket = new WebSocket(`${endpoint(node, table)}/${room}`, { headers });
  cleanups.push(() => socket.terminate());
  return new Promise((resolve, reject) => {
    socket.on("error", reject).on("open", () => resolve(socket));
    socket.on("unexpected-response", async (_, response) => {
      resolve({ status: response.statusCode, ...JSON.parse((await response.toArray()).join("")) });
    });
  });
}

/** Sends a message, and returns the code with which the node closes the socket. */
export async function closeCodeAfter(socket, message) {
  socket.send(message);
  return (await once(socket, "close"))[0];
}

/** Requests the whole document. Returns it as an update, or the close code if the node closes the socket. */
export function requestDocument(socket) {
  socket.send(syncMessage(0, Uint8Array.of(0)));
  return new Promise((resolve) => {
    socket.on("close", resolve).on("message", (message) => {
      const isResponse = message[0] === 0 && message[1] === 1;
      if (isResponse) resolve(decoding.readVarUint8Array(decoding.createDecoder(message.subarray(2))));
    });
  });
}

/** Returns a function that generates the same integers below its argument for the same seed. */
export function seededRandom(seed = Number(process.env.KINFOLD_SEED ?? 1)) {
  const generator = prng.create(seed);
  return (bound) => prng.int31(generator, 0, bound - 1);
}

/** Frames a message of the sync protocol: 0 is a state vector, 1 the response to one, and 2 an update. */
export function syncMessage(kind, payload) {
  return encoding.encode((encoder) => {
    encoding.writeUint8Array(encoder, Uint8Array.of(0, kind));
    encoding.writeVarUint8Array(encoder, payload);
  });
}
