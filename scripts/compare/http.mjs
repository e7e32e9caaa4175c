// A minimal HTTP/1.1 client for load generation.

import { connect } from "node:net";

/** Idle keep-alive connections, by address. */
const idle = new Map();

function connection(host) {
  if (!idle.has(host)) idle.set(host, []);
  let socket;
  while ((socket = idle.get(host).pop())) if (socket.writable) return socket;
  socket = connect({ host: "127.0.0.1", port: host.split(":")[1], noDelay: true });
  socket.on("data", (part) => socket.onData(part));
  socket.on("error", () => {});
  return socket.on("close", () => socket.reject(new Error(`${host} closed the connection`)));
}

/**
 * Returns a function that sends one HTTP/1.1 request, with optional extra header lines, and rejects unless the status
 * is 2xx. A response body needs a Content-Length. Node's HTTP client is slower than the servers, so it would be the
 * bottleneck and each workload would be measured at a different load.
 */
export function sender(method, url, body, headers = {}, onHead = (head) => {}) {
  const [, host, path] = /^http:\/\/([^/]+)(.*)$/.exec(url);
  let head = `${method} ${path || "/"} HTTP/1.1\r\ncontent-length: ${body?.length ?? 0}\r\nhost: ${host}\r\n`;
  for (const name in headers) head += `${name}: ${headers[name]}\r\n`;
  const encoded = Buffer.from(`${head}\r\n${body ?? ""}`);
  return (lines) =>
    new Promise((resolve, reject) => {
      const socket = connection(host);
      let response = "";
      socket.reject = reject;
      socket.onData = (part) => {
        response += part.toString("latin1");
        const start = response.indexOf("\r\n\r\n") + 4;
        const fields = response.slice(0, start);
        if (start < 4 || response.length < start + Number(/content-length: (\d+)/i.exec(fields)?.[1] ?? 0)) return;
        /connection: close/i.test(fields) ? socket.end() : idle.get(host).push(socket);
        onHead(fields);
        if (response[9] === "2") resolve(response.slice(start));
        else reject(Object.assign(new Error(`${url}: ${response}`), { status: Number(response.slice(9, 12)) }));
      };
      socket.write(lines ? `${head}${lines}\r\n${body}` : encoded);
    });
}

export const send = (...request) => sender(...request)();

/** @type {(urls: string[]) => () => string} */
export function roundRobin(urls) {
  let count = 0;
  return () => urls[count++ % urls.length];
}

/** Returns a request function that caches one sender per key. `lines` returns extra header lines. */
export function prepared(prepare, lines = () => "") {
  const senders = new Map();
  return (key) => (senders.get(key) ?? senders.set(key, prepare(key)).get(key))(lines());
}
