/**
 * Requests to the node that served this page, and to nobody else.
 *
 * Promises: the key is sent in a header and is in no address; what fails says what failed and
 * what to do about it.
 */
import { parse } from './json.js';

/** @typedef {import('./types.js').Member} Member */

/** Where the key is while the tab lives; gone with it. */
const KEY = 'kinfold-key';
/** The same where a browser keeps nothing for this page. */
let keyInMemory = '';

/** What to do, by the code of a problem. Others speak for themselves in their detail. */
const ADVICE = /** @type {{ [code: string]: string }} */ ({
  unreachable: 'Try again in a moment, or open the console of another node.',
  unauthenticated: 'Show a key that this cluster knows.',
  expired: 'This key has ended. Ask whoever runs the cluster for another one.',
  revoked: 'This key was revoked. Ask whoever runs the cluster for another one.',
  cross_site: 'Open the console at the node’s own address, or name this one under origins.',
  wrong_host: 'Open the console as localhost, or name this host under hosts in [access].',
  invalid_cursor: 'Begin the list again.',
  cursor_expired: 'Begin again from now: what lies between is not kept any more.',
  precondition_failed: 'Somebody has changed the item. Read it again, and decide anew.',
  quorum_unmet: 'Too few copies answered. See under Cluster which nodes are down.',
  overloaded: 'The node has its hands full. Try again in a moment, or at another node.',
  not_ready: 'Try again in a moment, or open the console of another node.',
  throttled: 'Try again in a moment.',
  storage_full: 'Make room on the nodes’ disks.',
  storage_failed: 'See the log of this node: its disk failed, or a row is damaged.',
  too_many_siblings: 'Open the item and settle its versions first.',
  needs_confirm: 'Nothing was changed. See what would come of it before you do it all the same.',
  quarantined: 'The table’s module keeps failing here. See under Playground, and roll it back.',
  no_such_path: 'This node may run an older release.',
});

/** How a program does what a node has refused for the harm it does: here there is a button for it. */
const FOR_PROGRAMS = /; nothing was changed\..*\?confirm=.*$/su;

/** Why a request failed. */
export class Problem extends Error {
  /**
   * @param {number} status 0 if nobody answered
   * @param {{ code?: string, detail?: string, title?: string, stored?: string, missing?: string,
   *   [member: string]: unknown }} document what the node said
   */
  constructor(status, document) {
    const words = document.detail ?? document.title ?? `The answer was ${status}.`;
    super(words.replace(FOR_PROGRAMS, '.'));
    this.status = status;
    this.code = document.code ?? '';
    this.title = document.title ?? 'The request failed';
    this.document = document;
  }

  /** What to do. */
  get advice() {
    if (this.document.stored === 'maybe') {
      return 'This may be stored all the same. Read the item before you write again.';
    }
    if (this.document.missing) return `It takes a key with the grant ${this.document.missing}.`;
    return ADVICE[this.code] ?? '';
  }

  get wantsKey() {
    return this.status === 401;
  }
}

/** @param {unknown} error */
export function isCancelled(error) {
  return error instanceof DOMException && error.name === 'AbortError';
}

export const access = {
  get key() {
    try {
      return sessionStorage.getItem(KEY) ?? keyInMemory;
    } catch {
      return keyInMemory;
    }
  },
  /** @param {string} key none forgets it */
  set key(key) {
    keyInMemory = key;
    try {
      if (key) sessionStorage.setItem(KEY, key);
      else sessionStorage.removeItem(KEY);
    } catch {
      // It is in memory, until the page is loaded anew.
    }
  },
};

/** Whom to ask when this node is gone: as the cluster was last seen. */
export const nodes = {
  /** Who serves this page. */
  own: '',
  /** @type {Member[]} */
  members: [],
  /** The same view on the consoles of the others. */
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
 *   signal?: AbortSignal | null, fine?: number[],
 * }} Options `fine`: statuses beside 2xx that are no problem
 */

/**
 * Sends a request. Throws a `Problem` for what is not fine.
 * @param {string} path as seen from the node's root, without a slash at its beginning
 * @param {Options} [options]
 */
export async function send(path, { method = 'GET', headers = {}, body, signal, fine = [] } = {}) {
  const { key } = access;
  const shown = key ? { ...headers, Authorization: `Bearer ${key}` } : headers;
  /** @type {Response} */
  let response;
  try {
    // Values are not for the browser's cache on disk.
    const request = { method, headers: shown, body: body ?? null, signal: signal ?? null };
    response = await fetch(new URL(path, location.href), { ...request, cache: 'no-store' });
  } catch (error) {
    if (isCancelled(error)) throw error;
    throw new Problem(0, {
      code: 'unreachable',
      title: 'This node does not answer',
      detail: 'The request did not reach the node, or its answer did not come back.',
      ...(method === 'GET' ? {} : { stored: 'maybe' }),
    });
  }
  if (response.ok || fine.includes(response.status)) return response;
  throw new Problem(response.status, await told(response));
}

/** @param {Response} response */
async function told(response) {
  const text = await response.text().catch(() => '');
  try {
    return parse(text);
  } catch {
    return { detail: `Something answered ${response.status} that is no kinfold node.` };
  }
}

/**
 * The JSON that a request gives.
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export async function ask(path, options) {
  const response = await send(path, options);
  return parse(await response.text());
}

/**
 * Sends JSON, and returns the JSON that comes back.
 * @param {string} method
 * @param {string} path
 * @param {unknown} document
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export function tell(method, path, document, signal) {
  const headers = { 'Content-Type': 'application/json' };
  return ask(path, { method, headers, body: JSON.stringify(document), signal: signal ?? null });
}

/**
 * The lines of an endless or long answer, each one JSON.
 * @param {string} path
 * @param {Options} options
 * @returns {AsyncGenerator<any>}
 */
export async function* lines(path, options) {
  const headers = { ...options.headers, Accept: 'application/x-ndjson' };
  const response = await send(path, { ...options, headers });
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  if (!reader) return;
  /** @type {string[]} the beginning of a line, in the pieces that it came in */
  let begun = [];
  try {
    for (;;) {
      const { done, value } = await reader.read();
      const [first = '', ...others] = done ? ['', ''] : value.split('\n');
      begun.push(first);
      if (others.length === 0) continue;
      const last = others.pop() ?? '';
      for (const line of [begun.join(''), ...others]) if (line) yield parse(line);
      if (done) return;
      begun = [last];
    }
  } catch (error) {
    if (isCancelled(error) || error instanceof Problem) throw error;
    throw new Problem(0, {
      code: 'unreachable',
      title: 'The answer broke off',
      detail: 'The node stopped in the middle of its answer.',
    });
  } finally {
    // Whoever stops reading lets the node stop, too.
    reader.cancel().catch(() => {});
  }
}

/**
 * The path of a table, or of an item in it. Keys are segments already.
 * @param {string} table
 * @param {string[]} [keys]
 */
export function pathOf(table, keys = []) {
  const path = `v1/tables/${encodeURIComponent(table)}`;
  return keys.length > 0 ? `${path}/items/${keys.join('/')}` : path;
}

/**
 * Whether browsers take a key for the way up in a path, so that its item can be had in a batch
 * only.
 * @param {string[]} keys
 */
export function isOutOfReach(keys) {
  return keys.some((key) => /^(?:%2E|\.){1,2}$/iu.test(key));
}
