// A network of TCP proxies between the nodes of a cluster, with latency and partitions. Clients
// connect to the nodes directly, so they reach both sides of a partition.

import { once } from "node:events";
import { connect, createServer } from "node:net";

export class Network {
  #latencyMs;
  /** The nodes by the address of their proxy. */
  #nodes = new Map();
  #connections = new Set();
  #isolated;

  constructor(latencyMs = 0) {
    this.#latencyMs = latencyMs;
  }

  /** Starts a node's proxy, and returns its address. */
  async add(node) {
    const server = createServer({ noDelay: true }, (socket) => {
      socket.unref().on("error", () => {});
      socket.once("data", (handshake) => this.#connect(socket, handshake, node));
    });
    await once(server.listen(0, "127.0.0.1").unref(), "listening");
    const address = `127.0.0.1:${server.address().port}`;
    this.#nodes.set(address, node);
    return address;
  }

  /** Cuts a node off from its peers. */
  isolate(node) {
    this.#isolated = node;
    for (const { ends, close } of this.#connections) if (ends.includes(node)) close();
  }

  heal() {
    this.#isolated = undefined;
  }

  #connect(inbound, handshake, target) {
    const [, address = ""] = /^kinfold-address: (\S+)/im.exec(handshake) ?? [];
    const ends = [this.#nodes.get(decodeURIComponent(address)), target];
    if (this.#isolated && ends.includes(this.#isolated)) return inbound.destroy();
    const [host, port] = target.address.split(":");
    const outbound = connect({ host, port, noDelay: true }).unref();
    const delay = (action) => setTimeout(action, this.#latencyMs).unref();
    const close = () => {
      this.#connections.delete(connection);
      for (const socket of [inbound, outbound]) socket.destroy();
    };
    const connection = { ends, close };
    this.#connections.add(connection);
    outbound.on("error", () => {}).write(handshake);
    for (const [from, to] of [
      [inbound, outbound],
      [outbound, inbound],
    ]) {
      from.on("data", (chunk) => delay(() => to.write(chunk))).on("close", () => delay(close));
    }
  }
}
