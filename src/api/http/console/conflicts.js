/**
 * Lists the conflicts of a JSON document, and resolves one with the value that the user chooses.
 */
import { apiPath, send } from './api.js';
import { announce, h } from './dom.js';
import { compact, parse } from './json.js';
import { pluralize, renderText } from './text.js';
import { confirmAction, runOrShowError, section } from './ui.js';
import { renderTextValue } from './value.js';
import { newIdempotencyKey, sendWrite } from './write.js';

/** @typedef {{ path: string, values: unknown[], removed?: number }} Conflict */

/**
 * Returns the JSON Patch that chooses one of a conflict's values. Only a patch that names a field
 * resolves it, so confirming a removal first adds the field.
 * @param {Conflict} conflict
 * @param {number} index
 */
function patchFor({ path, values, removed }, index) {
  const write = { op: removed === 0 ? 'add' : 'replace', path, value: values[index] };
  return compact(index === removed ? [write, { op: 'remove', path }] : [write]);
}

/** @param {Conflict} conflict */
const renderPath = ({ path }) => (path ? h('code', {}, renderText(path)) : 'The whole document');

/** @param {unknown} value */
const renderJson = (value) => renderTextValue(compact(value), 'application/json');

/**
 * Describes the write that chooses one of a conflict's values.
 * @param {Conflict} conflict
 * @param {number} index
 */
function describeChoice(conflict, index) {
  const isRemoval = index === conflict.removed;
  const discarded = conflict.values.length > 2 ? 'The other choices are' : 'The other choice is';
  return [
    h('p', {}, renderPath(conflict), isRemoval ? ' will be removed.' : ' will be set to:'),
    !isRemoval && renderJson(conflict.values[index]),
    h('p', { class: 'muted' }, `${discarded} discarded. This cannot be undone.`),
  ];
}

/**
 * Reads a document's conflicts, and the causal context needed to resolve them.
 * @param {string} name
 * @param {string[]} keys
 * @param {AbortSignal} signal
 */
export async function fetchConflicts(name, keys, signal) {
  const path = `${apiPath(name, keys)}?view=conflicts`;
  const response = await send(path, { signal, allowedStatuses: [404] });
  /** @type {Conflict[]} */
  const conflicts = response.ok ? parse(await response.text()) : [];
  return { conflicts, context: response.headers.get('Kinfold-Context') ?? '' };
}

/**
 * Renders a document's conflicts. Returns null if it has none.
 * @param {string} name
 * @param {string[]} keys
 * @param {{ conflicts: Conflict[], context: string }} listed
 * @param {() => Promise<void>} refresh
 */
export function renderConflicts(name, keys, { conflicts, context }, refresh) {
  if (conflicts.length === 0) return null;
  const itemPath = apiPath(name, keys);
  const problems = h('div');

  /**
   * @param {Conflict} conflict
   * @param {number} index
   */
  const renderChoice = (conflict, index) => {
    const headers = {
      'Content-Type': 'application/json-patch+json',
      'Idempotency-Key': newIdempotencyKey(),
      'Kinfold-Context': context,
    };
    const isRemoval = index === conflict.removed;
    const showResult = async () => {
      await refresh();
      announce('Conflict resolved.');
    };
    const onclick = () =>
      confirmAction({
        title: isRemoval ? 'Keep the removal?' : 'Keep this value?',
        content: describeChoice(conflict, index),
        submitLabel: isRemoval ? 'Remove' : 'Save',
        isDanger: isRemoval,
        errorTitle: 'Failed to resolve the conflict',
        action: async (signal) => {
          const body = patchFor(conflict, index);
          await sendWrite(itemPath, { method: 'PATCH', headers, body, signal });
          // The write has succeeded, so a failed read is not an error of the dialog.
          void runOrShowError(problems, 'Failed to load the item', showResult);
        },
      });
    return h(
      'li',
      { class: 'sibling' },
      h('h4', {}, index === 0 ? 'Current' : 'Concurrent'),
      isRemoval
        ? h('p', { class: 'muted' }, 'The value was removed.')
        : renderJson(conflict.values[index]),
      h('button', { onclick }, isRemoval ? 'Keep the removal…' : 'Keep this value…'),
    );
  };
  return section(
    pluralize(conflicts.length, 'conflict'),
    problems,
    ...conflicts.flatMap((conflict) => [
      h('h3', {}, renderPath(conflict)),
      h(
        'ol',
        { class: 'siblings many' },
        ...conflict.values.map((_, index) => renderChoice(conflict, index)),
      ),
    ]),
  );
}
