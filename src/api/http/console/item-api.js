/**
 * The one read and the one write of an item that all pages use.
 *
 * Guarantees: values travel as bytes. A write carries the context of the read that it is based on,
 * and keeps the item's expiry unless it names another.
 */
import { apiPath, hasDotSegment, Problem, send } from './api.js';
import { parse } from './json.js';
import { decodeUtf8, keyField } from './text.js';
import { InputError } from './ui.js';

/** @typedef {import('./types.js').Capabilities} Capabilities */

/** @typedef {{ bytes: Uint8Array<ArrayBuffer>, type: string }} Value */

/**
 * An item's address. The keys are percent-encoded.
 * @typedef {{ table: Capabilities, keys: string[] }} ItemRef
 */

/**
 * The result of a read. `value` is null if the item does not exist or has unmerged siblings.
 * @typedef {{
 *   exists: boolean, value: Value | null, context: string, expires: string | null,
 *   siblingCount: number, conflictCount: number,
 * }} Read
 */

/**
 * A change of an item. `context` is that of the read that the user has seen. An empty `expires`
 * selects the table's default.
 * @typedef {{
 *   kind: 'put' | 'operation' | 'delete', context: string, body?: Value, expires?: string,
 * }} Write
 */

/**
 * Issues the idempotency keys of one dialog. A request keeps its key from an attempt that may have
 * been stored until it succeeds, so that it is not applied twice.
 */
export class Attempts {
  /** @type {{ fingerprint: string, key: string } | null} */
  #unknown = null;

  /**
   * Returns whether this request was sent before, and may have been stored.
   * @param {string} fingerprint
   */
  isRetry(fingerprint) {
    return this.#unknown?.fingerprint === fingerprint;
  }

  /**
   * Runs one attempt of the request that `fingerprint` identifies.
   * @param {string} fingerprint
   * @param {(idempotencyKey: string) => Promise<void>} attempt
   */
  async run(fingerprint, attempt) {
    const earlier = this.isRetry(fingerprint) ? this.#unknown : null;
    const key = earlier?.key ?? crypto.getRandomValues(new Uint8Array(16)).toHex();
    try {
      await attempt(key);
    } catch (error) {
      if (error instanceof Problem && error.mayBeStored) this.#unknown = { fingerprint, key };
      throw error;
    }
  }
}

/**
 * Sends a request that changes items, and shows the node's warning if there is one.
 * @param {Parameters<typeof send>} request
 */
export async function sendWrite(...request) {
  const warning = (await send(...request)).headers.get('Kinfold-Warning');
  // The caller navigates next, which would close one of the console's own dialogs.
  if (warning) window.alert(`Saved with a warning.\n\n${warning}`);
}

/**
 * Returns the options of a batch with one request, for a key that cannot appear in a URL.
 * @param {ItemRef} item
 * @param {string} kind
 * @param {object} fields
 * @param {AbortSignal} signal
 */
function batchOf({ table, keys: [partitionKey = '', sortKey] }, kind, fields, signal) {
  const request = {
    table: table.name,
    ...keyField('partition_key', partitionKey),
    ...(sortKey === undefined ? {} : keyField('sort_key', sortKey)),
    ...fields,
  };
  const body = JSON.stringify({ requests: [{ [kind]: request }] });
  return { method: 'POST', headers: { 'Content-Type': 'application/json' }, body, signal };
}

/**
 * Replaces the error of a batch with that of its only request.
 * @param {unknown} error
 * @returns {never}
 */
function throwOnlyAnswer(error) {
  if (!(error instanceof Problem && error.code === 'batch_incomplete')) throw error;
  const [answer] = /** @type {[{ status: number }]} */ (error.document.answers);
  throw new Problem(answer.status, answer);
}

/**
 * @param {ItemRef} item
 * @param {AbortSignal} signal
 * @returns {Promise<Read>}
 */
async function readInBatch(item, signal) {
  const request = batchOf(item, 'get', { base64: true }, signal);
  const response = await send('v1/batch', { ...request, isRead: true }).catch(throwOnlyAnswer);
  /** @type {import('./types.js').Item & { status: number }} */
  const answer = parse(await response.text()).answers[0];
  const { value_base64: encoded, content_type: type = '' } = answer;
  return {
    exists: answer.status !== 404,
    value: encoded === undefined ? null : { bytes: Uint8Array.fromBase64(encoded), type },
    context: answer.context ?? '',
    expires: answer.expires ?? null,
    siblingCount: answer.conflict?.length ?? answer.siblings ?? 1,
    conflictCount: answer.conflicts ?? 0,
  };
}

/**
 * Reads an item's exact value, and the context that a write needs.
 * @param {ItemRef} item
 * @param {AbortSignal} signal
 * @param {string} [query] parameters for the read, starting with `?`
 * @returns {Promise<Read>}
 */
export async function readItem(item, signal, query = '') {
  if (hasDotSegment(item.keys)) return readInBatch(item, signal);
  const path = apiPath(item.table.name, item.keys) + query;
  const response = await send(path, { signal, allowedStatuses: [300, 404] });
  const { status, headers } = response;
  const bytes = await response.bytes();
  const context = headers.get('Kinfold-Context');
  // Only a missing item has a context. A missing table has none.
  if (context === null) throw Problem.fromBody(status, decodeUtf8(bytes) ?? '');
  return {
    exists: status !== 404,
    value: status === 200 ? { bytes, type: headers.get('Content-Type') ?? '' } : null,
    context,
    expires: headers.get('Kinfold-Expires'),
    siblingCount: Number(headers.get('Kinfold-Siblings') ?? 1),
    conflictCount: Number(headers.get('Kinfold-Conflicts') ?? 0),
  };
}

/**
 * Changes an item.
 * @param {ItemRef} item
 * @param {Write} write
 * @param {string} idempotencyKey
 * @param {AbortSignal} signal
 */
export async function writeItem(item, write, idempotencyKey, signal) {
  const { kind, context, body, expires = body ? 'keep' : '' } = write;
  if (hasDotSegment(item.keys)) {
    if (kind === 'operation')
      throw new InputError('Browsers cannot use this key in a URL. Use “kinfold op” instead.');
    const fields = {
      context,
      idempotency_key: idempotencyKey,
      ...(body ? { value_base64: body.bytes.toBase64(), content_type: body.type } : {}),
      ...(expires ? { expires } : {}),
    };
    await sendWrite('v1/batch', batchOf(item, kind, fields, signal)).catch(throwOnlyAnswer);
    return;
  }
  const path = apiPath(item.table.name, item.keys) + (kind === 'operation' ? '/operations' : '');
  await sendWrite(path + (expires ? `?expires=${encodeURIComponent(expires)}` : ''), {
    method: { put: 'PUT', operation: 'POST', delete: 'DELETE' }[kind],
    headers: {
      'Idempotency-Key': idempotencyKey,
      'Kinfold-Context': context,
      ...(body ? { 'Content-Type': body.type } : {}),
    },
    body: body?.bytes ?? null,
    signal,
  });
}

/**
 * Returns the body of an operation or patch.
 * @param {string} json
 * @returns {Value}
 */
export function jsonBody(json) {
  return { bytes: new TextEncoder().encode(json), type: 'application/json' };
}
