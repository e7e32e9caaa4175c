/**
 * HTTP client for the node that served the console. It never contacts another host.
 *
 * Guarantees: the access key is sent in a header, never in a URL. A failed request throws a
 * `Problem` with the cause and, where one is known, a remedy.
 */
import { parse } from './json.js';

/** @typedef {import('./types.js').Capabilities} Capabilities */
/** @typedef {import('./types.js').Member} Member */
/** @typedef {import('./types.js').Table} Table */

/** How long a read waits for its response to start. A node answers within 5 s by default. */
const READ_TIMEOUT_MS = 10_000;
/** The number of requests that a browser sends to one host at a time. */
const PARALLEL_REQUESTS = 6;

/** The `sessionStorage` entry for the access key, which is cleared when the tab closes. */
const ACCESS_KEY_ENTRY = 'kinfold-key';
/** Holds the access key if the browser blocks `sessionStorage`. */
let keyInMemory = '';

/** Remedies by error code. For other codes, the response's `detail` is sufficient. */
const ADVICE = /** @type {{ [code: string]: string }} */ ({
  unreachable: 'Retry shortly, or open the console on another node.',
  unauthenticated: 'Enter a valid access key.',
  expired: 'This access key has expired. Ask your administrator for a new one.',
  revoked: 'This access key was revoked. Ask your administrator for a new one.',
  cross_site:
    'Open the console at the node’s own address, or add this origin to origins in [access].',
  wrong_host: 'Open the console on localhost, or add this host to hosts in [access].',
  invalid_cursor: 'Start again from the first page.',
  cursor_expired: 'The changes after this cursor are no longer retained. Restart the change feed.',
  precondition_failed: 'Another client changed the item. Read it again, then retry.',
  quorum_unmet: 'Too few replicas responded. Check the Cluster page for nodes that are down.',
  overloaded: 'The node is overloaded. Retry shortly, or use another node.',
  not_ready: 'Retry shortly, or open the console on another node.',
  throttled: 'Retry shortly.',
  storage_full: 'Free up disk space on the nodes.',
  storage_failed: 'The disk failed or a row is corrupt. Check this node’s log.',
  too_many_siblings: 'Open the item and resolve its siblings first.',
  needs_confirm: 'Nothing was changed. Review the impact before you confirm.',
  quarantined: 'The table’s module keeps failing on this node. Roll it back on the Modules page.',
  no_such_path: 'This node may be running an older release.',
});

/** Matches the `?confirm=` instructions in an error. The console shows a button instead. */
const CONFIRM_INSTRUCTIONS = /; nothing was changed\..*\?confirm=.*$/su;

/** A failed request. */
export class Problem extends Error {
  /**
   * @param {number} status the HTTP status, or 0 if there was no response
   * @param {{ code?: string, detail?: string, title?: string, stored?: string, missing?: string,
   *   [member: string]: unknown }} document the error response body
   */
  constructor(status, document) {
    const message = document.detail ?? document.title ?? `Received HTTP status ${status}.`;
    super(message.replace(CONFIRM_INSTRUCTIONS, '.'));
    this.status = status;
    this.code = document.code ?? '';
    this.title = document.title ?? 'Request failed';
    this.document = document;
  }

  /**
   * Creates the error for a response.
   * @param {number} status
   * @param {string} body
   */
  static fromBody(status, body) {
    try {
      return new Problem(status, parse(body));
    } catch {
      const detail = `Received HTTP status ${status} from a server that is not a kinfold node.`;
      return new Problem(status, { detail });
    }
  }

  /** Returns whether a failed write may have taken effect. A proxy's 5xx error does not say. */
  get mayBeStored() {
    const { stored } = this.document;
    return stored === 'maybe' || (stored === undefined && this.status >= 500);
  }

  /** Returns a suggested remedy, or an empty string if there is none. */
  get advice() {
    if (this.document.stored === 'maybe') {
      return 'The write may have succeeded. Read the item before you retry.';
    }
    if (this.document.missing)
      return `Your access key needs the permission ${this.document.missing}.`;
    return ADVICE[this.code] ?? '';
  }

  /** Returns whether another access key could succeed. */
  get needsKey() {
    return this.status === 401 || this.document.missing !== undefined;
  }
}

/** @param {unknown} error */
export function isCancelled(error) {
  return error instanceof DOMException && error.name === 'AbortError';
}

export const access = {
  get key() {
    try {
      return sessionStorage.getItem(ACCESS_KEY_ENTRY) ?? keyInMemory;
    } catch {
      return keyInMemory;
    }
  },
  /** @param {string} key an empty string clears the key */
  set key(key) {
    keyInMemory = key;
    try {
      if (key) sessionStorage.setItem(ACCESS_KEY_ENTRY, key);
      else sessionStorage.removeItem(ACCESS_KEY_ENTRY);
    } catch {
      // Storage is blocked, so the key lasts only until the page is reloaded.
    }
  },
};

/** The last known membership, used to link to other nodes if this one is unreachable. */
export const nodes = {
  /** The name of the node that served the console. */
  own: '',
  /** @type {Member[]} */
  members: [],
  /** Returns the URL of the current view on each of the other nodes. */
  others() {
    const others = this.members.filter((member) => member.node !== this.own);
    return others.map(({ node, address, up }) => ({
      node,
      up,
      url: `${location.protocol}//${address}/console${location.hash}`,
    }));
  },
};

/**
 * @typedef {{
 *   method?: string, headers?: { [name: string]: string }, body?: BodyInit | null,
 *   signal?: AbortSignal | null, allowedStatuses?: number[], isRead?: boolean, waitMs?: number,
 * }} Options `allowedStatuses` lists non-2xx statuses that are not treated as errors. A read, such
 *   as any GET, times out. `waitMs` is how long a long poll asks the node to wait
 */

/**
 * Sends a request. Throws a `Problem` unless the status is 2xx or explicitly allowed.
 * @param {string} path relative to the node's root, without a leading slash
 * @param {Options} [options]
 */
export async function send(path, options = {}) {
  const { method = 'GET', headers = {}, body = null, signal, allowedStatuses = [] } = options;
  const { isRead = method === 'GET', waitMs = 0 } = options;
  const { key } = access;
  const timeout = new AbortController();
  const timeoutMs = READ_TIMEOUT_MS + waitMs;
  const timer = isRead ? setTimeout(() => timeout.abort(), timeoutMs) : undefined;
  /** @type {Response} */
  let response;
  try {
    response = await fetch(new URL(path, location.href), {
      method,
      headers: key ? { ...headers, Authorization: `Bearer ${key}` } : headers,
      body,
      signal: AbortSignal.any(signal ? [signal, timeout.signal] : [timeout.signal]),
      // Keep item values out of the browser's disk cache.
      cache: 'no-store',
    });
  } catch (error) {
    if (isCancelled(error) && !timeout.signal.aborted) throw error;
    throw new Problem(0, {
      code: 'unreachable',
      title: 'Node unreachable',
      detail: timeout.signal.aborted
        ? `The node did not respond within ${timeoutMs / 1000} seconds.`
        : 'The request did not reach the node, or the response was lost.',
      ...(isRead ? {} : { stored: 'maybe' }),
    });
  } finally {
    clearTimeout(timer);
  }
  if (response.ok || allowedStatuses.includes(response.status)) return response;
  throw Problem.fromBody(response.status, await response.text().catch(() => ''));
}

/**
 * Sends a request and parses the response as JSON.
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export async function fetchJson(path, options) {
  const response = await send(path, options);
  return parse(await response.text());
}

/**
 * Sends a JSON body and parses the response as JSON.
 * @param {string} method
 * @param {string} path
 * @param {unknown} document
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export function sendJson(method, path, document, signal) {
  const headers = { 'Content-Type': 'application/json' };
  return fetchJson(path, {
    method,
    headers,
    body: JSON.stringify(document),
    signal: signal ?? null,
  });
}

/**
 * Streams an NDJSON response, yielding each parsed line.
 * @param {string} path
 * @param {Options} options
 * @returns {AsyncGenerator<any>}
 */
export async function* streamJsonLines(path, options) {
  const headers = { ...options.headers, Accept: 'application/x-ndjson' };
  const response = await send(path, { ...options, headers });
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  if (!reader) return;
  /** @type {string[]} the chunks of the current, incomplete line */
  let partialLine = [];
  try {
    for (;;) {
      const { done, value } = await reader.read();
      const [first = '', ...others] = done ? ['', ''] : value.split('\n');
      partialLine.push(first);
      if (others.length === 0) continue;
      const last = others.pop() ?? '';
      for (const line of [partialLine.join(''), ...others]) if (line) yield parse(line);
      if (done) return;
      partialLine = [last];
    }
  } catch (error) {
    if (isCancelled(error) || error instanceof Problem) throw error;
    throw new Problem(0, {
      code: 'unreachable',
      title: 'Response interrupted',
      detail: 'The connection closed before the response was complete.',
    });
  } finally {
    // Cancel the stream so that the node stops sending if the caller stops iterating.
    reader.cancel().catch(() => {});
  }
}

/**
 * Returns the API path of a table or item. The keys must already be percent-encoded.
 * @param {string} table
 * @param {string[]} [keys]
 */
export function apiPath(table, keys = []) {
  const path = `v1/tables/${encodeURIComponent(table)}`;
  return keys.length > 0 ? `${path}/items/${keys.join('/')}` : path;
}

/**
 * Fetches what the console must know to use a table. Any permission on the table allows that.
 * @param {string} name
 * @param {AbortSignal} signal
 * @returns {Promise<Capabilities>}
 */
export function fetchCapabilities(name, signal) {
  return fetchJson(`${apiPath(name)}/capabilities`, { signal });
}

/**
 * Lists the tables that the access key can see. Without `observe` for a table, the list has only its
 * name, which is then replaced with its capabilities.
 * @param {AbortSignal} signal
 * @returns {Promise<Table[]>}
 */
export async function fetchTables(signal) {
  /** @type {{ tables: Table[] }} */
  const { tables } = await fetchJson('v1/tables', { signal });
  const incomplete = tables.values().filter((table) => table.sort_keys === undefined);
  const complete = async () => {
    for (const table of incomplete) {
      // A table can be deleted meanwhile.
      const options = { signal, allowedStatuses: [404] };
      const response = await send(`${apiPath(table.name)}/capabilities`, options);
      if (response.ok) Object.assign(table, parse(await response.text()));
    }
  };
  await Promise.all(Array.from({ length: PARALLEL_REQUESTS }, complete));
  return tables.filter((table) => table.sort_keys !== undefined);
}

/**
 * Returns whether any key is `.` or `..`. Browsers normalize these path segments away, so the item
 * is only reachable through a batch request.
 * @param {string[]} keys
 */
export function hasDotSegment(keys) {
  return keys.some((key) => /^(?:%2E|\.){1,2}$/iu.test(key));
}
