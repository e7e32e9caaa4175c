/**
 * The fields for an eventual table's `n`, `r` and `w`, and the dialog that changes them.
 */
import { apiPath, sendJson } from './api.js';
import { field, h } from './dom.js';
import { confirmAction, InputError } from './ui.js';

/** @typedef {{ n?: number | string, r?: number | string, w?: number | string }} Quorums */

const LABELS = /** @type {const} */ ([
  ['n', 'Replicas (n)'],
  ['r', 'Read quorum (r)'],
  ['w', 'Write quorum (w)'],
]);

/**
 * Creates the fields, and a function that reads those that the user has changed. An emptied field
 * is null, which selects the default.
 * @param {Quorums} current
 */
export function quorumFields(current) {
  const properties = { autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' };
  const inputs = LABELS.map(([setting, label]) => {
    const placeholder = setting === 'n' ? '3' : 'quorum';
    const input = h('input', { id: `t-${setting}`, value: current[setting], placeholder, ...properties });
    return { setting, label, input };
  });
  const element = h(
    'div',
    {},
    h('div', { class: 'columns' }, ...inputs.map(({ label, input }) => field(label, input))),
    h('p', { class: 'hint' }, 'A quorum is a number from 1 to n, “quorum” for a majority, or “all”.'),
  );
  /** @returns {{ [setting: string]: number | string | null }} */
  const read = () => {
    const changed = inputs.filter(({ input }) => input.value.trim() !== input.defaultValue);
    const entries = changed.map(({ setting, input }) => {
      const text = input.value.trim();
      return [setting, /^\d+$/u.test(text) ? Number(text) : text || null];
    });
    return Object.fromEntries(entries);
  };
  return { element, read };
}

/**
 * Opens the dialog that changes a table's `n`, `r` and `w`, and no other setting.
 * @param {import('./types.js').Table} definition
 * @param {(warnings: string[]) => void} onChanged
 */
export function openQuorumDialog(definition, onChanged) {
  const { element, read } = quorumFields(definition);
  confirmAction({
    title: `Change n, r and w of ${definition.name}`,
    content: [element, h('p', {}, 'A change of n copies or removes replicas in the background.')],
    submitLabel: 'Save',
    errorTitle: 'Failed to update the table',
    action: async (signal) => {
      const changes = read();
      if (Object.keys(changes).length === 0) throw new InputError('Change a field, or cancel.');
      const { warnings = [] } = await sendJson('PATCH', apiPath(definition.name), changes, signal);
      onChanged(warnings);
    },
  });
}
