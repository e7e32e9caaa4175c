/**
 * Trying a module on what a table stores, before a client sees what it does; then pushing it.
 */
import { ask, isCancelled, pathOf, Problem, send, tell } from './api.js';
import { drawCase, fromProblem } from './counterexample.js';
import { announce, field, h, replace, state, table } from './dom.js';
import { harmOf, lawsOf, reportOf, run } from './dry-run.js';
import { failuresOf } from './modules.js';
import { bytes, counted, number, plain } from './text.js';
import { address, attempt, confirm, failure, heading, Mistake, section } from './ui.js';

/** @typedef {import('./types.js').Module} Module */
/** @typedef {import('./types.js').Table} Table */
/** @typedef {import('./ui.js').View} View */

/** The largest module that a node takes, in bytes. */
const MAX_MODULE_BYTES = 8 << 20;
/** How many items are tried unless somebody says otherwise: an answer within seconds. */
const USUAL_LIMIT = 1000;
const MAX_LIMIT = 100_000;
/** How every WebAssembly file begins. */
const MAGIC = [0x00, 0x61, 0x73, 0x6d];

/** @param {string} name */
const moduleAddress = (name) => address(['playground', encodeURIComponent(name)]);

/**
 * Says at once what a node would refuse.
 * @param {File} file
 */
async function checkFile(file) {
  if (file.size > MAX_MODULE_BYTES) {
    throw new Mistake(
      `${file.name} has ${bytes(file.size)}; a module has ${bytes(MAX_MODULE_BYTES)} at most.`,
    );
  }
  const start = new Uint8Array(await file.slice(0, MAGIC.length).arrayBuffer());
  if (!MAGIC.every((byte, place) => start[place] === byte)) {
    throw new Mistake(
      `${file.name} is no WebAssembly. “kinfold reconciler build” makes a .wasm file.`,
    );
  }
}

/**
 * Makes a module current, after a look at whom that concerns.
 * @param {File} file
 * @param {Table[]} tables
 * @param {Table | undefined} tried
 * @param {Element} place where a refusal is drawn
 */
function push(file, tables, tried, place) {
  const proposed = file.name
    .replace(/\.wasm$/u, '')
    .replace(/[^\w-]+/gu, '-')
    .toLowerCase();
  const name = h('input', {
    id: 'push-name',
    value: proposed,
    autocomplete: 'off',
    spellcheck: 'false',
  });
  const use = h('input', { id: 'push-use', type: 'checkbox' });
  const effect = h('p', { 'aria-live': 'polite' });
  const tell_ = () => {
    const users = tables.filter(
      (one) => one.reconciler === name.value.trim() || (use.checked && one === tried),
    );
    const names = users.map((one) => one.name).join(', ');
    effect.textContent = names
      ? `${names} ${users.length === 1 ? 'folds' : 'fold'} with it from then on, on all nodes.`
      : 'No table uses this name yet, so nothing changes for clients.';
  };
  name.addEventListener('input', tell_);
  use.addEventListener('input', tell_);
  tell_();
  let isPushed = false;
  confirm({
    title: 'Push this module?',
    words: [
      field('Name', name),
      effect,
      tried &&
        h(
          'p',
          { class: 'check' },
          use,
          h(
            'label',
            { for: use.id },
            `Have ${tried.name} fold with it, instead of ${tried.reconciler ?? 'none'}`,
          ),
        ),
    ],
    verb: 'Push',
    what: () =>
      isPushed
        ? `The module is pushed, but ${tried?.name} does not fold with it`
        : 'The module was not pushed',
    explain: harmOf,
    act: async (signal, isConfirmed) => {
      isPushed = false;
      const chosen = name.value.trim();
      if (!chosen) throw new Mistake('The module needs a name.');
      /** @param {string} what */
      const confirmed = (what) => (isConfirmed ? `?confirm=${encodeURIComponent(what)}` : '');
      const path = `v1/reconcilers/${encodeURIComponent(chosen)}${confirmed(chosen)}`;
      const headers = { 'Content-Type': 'application/wasm' };
      try {
        await send(path, { method: 'PUT', headers, body: file, signal });
      } catch (error) {
        const example = error instanceof Problem && error.document.counterexample;
        if (example) {
          const found = fromProblem(/** @type {import('./types.js').Counterexample} */ (example));
          replace(place, section('Refused: it breaks a law', drawCase(found)));
        }
        throw error;
      }
      isPushed = true;
      if (tried && use.checked) {
        const path = `${pathOf(tried.name)}${confirmed(tried.name)}`;
        await tell('PATCH', path, { reconciler: chosen }, signal);
      }
      announce('The module is current.');
      location.hash = moduleAddress(chosen);
    },
  });
}

/** @param {Module[]} modules */
function modulesTable(modules) {
  const rows = modules.map((module) => [
    h('a', { href: moduleAddress(module.name) }, plain(module.name)),
    module.tables.join(', ') || '–',
    module.health?.quarantined_since
      ? state('bad', 'in quarantine')
      : module.health?.regressed_items
        ? state('bad', `refuses ${counted(module.health.regressed_items, 'item')}`)
      : module.health && failuresOf(module.health) > 0
        ? state('warn', counted(failuresOf(module.health), 'failure'))
        : state('good', 'well'),
    lawsOf(module.laws),
    number(module.versions.length),
  ]);
  const columns = [
    { title: 'Module' },
    { title: 'Tables' },
    { title: 'On this node' },
    { title: 'Laws', wide: true },
    { title: 'Versions', number: true },
  ];
  return table('Modules', columns, rows);
}

/**
 * @param {View} view
 * @param {Table[]} tables
 * @param {Module[]} modules
 * @param {Element} place
 */
function showTrial({ query, signal }, tables, modules, place) {
  /** @type {File | null} */
  let file = null;
  const outcome = h('div');
  const chosen = h('p', { class: 'muted', 'aria-live': 'polite' }, 'or drop it here');
  const input = h('input', { id: 'module-file', type: 'file', accept: '.wasm,application/wasm' });
  const known = h(
    'select',
    { id: 'module-known' },
    h('option', { value: '' }, 'the file above'),
    ...modules.map(({ name }) => h('option', { value: name }, name)),
  );
  const names = tables.map(({ name, reconciler }) =>
    h('option', { value: name }, `${name} (${reconciler ?? 'none'})`),
  );
  const tableInput = h('select', { id: 'trial-table' }, ...names);
  const limit = h('input', {
    id: 'trial-limit',
    type: 'number',
    min: '1',
    max: String(MAX_LIMIT),
    value: String(USUAL_LIMIT),
  });
  const pushButton = h('button', { type: 'button', hidden: true }, 'Push this module…');
  const wanted = query.get('table');
  if (wanted) tableInput.value = wanted;
  known.value = query.get('module') ?? '';

  /** @param {File | undefined} given */
  const take = (given) => {
    if (!given) return;
    file = given;
    known.value = '';
    chosen.textContent = bytes(given.size);
    pushButton.hidden = false;
    replace(outcome);
    void attempt(outcome, 'This file will not do', () => checkFile(given)).then(() => {
      pushButton.hidden = outcome.childElementCount > 0;
    });
  };
  input.addEventListener('change', () => take(input.files?.[0]));
  pushButton.addEventListener('click', () => {
    const tried = tables.find(({ name }) => name === tableInput.value);
    if (file) push(file, tables, tried, outcome);
  });

  let controller = new AbortController();
  signal.addEventListener('abort', () => controller.abort());
  const start = async (/** @type {Event} */ event) => {
    event.preventDefault();
    controller.abort();
    controller = new AbortController();
    const ours = controller;
    const progress = h('div');
    const stop = h('button', { type: 'button', onclick: () => ours.abort() }, 'Stop');
    replace(outcome, progress, stop);
    try {
      const candidate = known.value ? { reconciler: known.value } : file;
      if (!candidate)
        throw new Mistake('Choose a module first: a .wasm file, or one that the cluster has.');
      if (candidate instanceof File) await checkFile(candidate);
      if (tables.length === 0) {
        throw new Mistake(
          'There is no table yet, whose items it could be tried on. “kinfold reconciler check” checks the laws without one.',
        );
      }
      const options = { limit: Number(limit.value), signal: ours.signal, place: progress };
      const report = await run(tableInput.value, candidate, options);
      replace(outcome, ...reportOf(report));
      const title = outcome.querySelector('h2');
      title?.setAttribute('tabindex', '-1');
      title?.focus();
      announce('The dry run is done.');
    } catch (error) {
      if (signal.aborted || ours !== controller) return;
      if (isCancelled(error))
        replace(outcome, h('p', { role: 'status' }, 'Stopped. Nothing was changed.'));
      else replace(outcome, failure(error, 'The module was not tried'));
    }
  };

  const zone = h(
    'div',
    { class: 'drop' },
    h('label', { for: input.id }, 'Module, a .wasm file'),
    input,
    chosen,
  );
  zone.addEventListener('dragover', (event) => {
    event.preventDefault();
    zone.classList.add('over');
  });
  zone.addEventListener('dragleave', () => zone.classList.remove('over'));
  zone.addEventListener('drop', (event) => {
    event.preventDefault();
    zone.classList.remove('over');
    if (!event.dataTransfer?.files.length) return;
    input.files = event.dataTransfer.files;
    take(input.files[0]);
  });
  replace(
    place,
    h(
      'form',
      { onsubmit: start, novalidate: true },
      zone,
      h(
        'div',
        { class: 'line' },
        field('Try', known),
        field('On the items of', tableInput),
        field('Items at most', limit),
        h('button', { type: 'submit', class: 'primary' }, 'Try it'),
        pushButton,
      ),
    ),
    outcome,
  );
}

/** @param {View} view */
export function showPlayground(view) {
  const { main, signal } = view;
  const trial = h('div', {}, h('p', { class: 'muted' }, 'Reading tables and modules…'));
  const list = h('div');
  replace(
    main,
    heading('Playground'),
    h(
      'p',
      { class: 'muted' },
      'See what a module would make of the items that a table has. The module is kept nowhere, and clients notice nothing.',
    ),
    trial,
    list,
  );
  void attempt(trial, 'The playground could not begin', async () => {
    const [{ tables }, { reconcilers = [] }] = await Promise.all([
      /** @type {Promise<{ tables: Table[] }>} */ (ask('v1/tables', { signal })),
      // A key may try modules on a table without the right to see all of them.
      /** @type {Promise<{ reconcilers?: Module[] }>} */ (
        ask('v1/reconcilers', { signal, fine: [403] })
      ),
    ]);
    showTrial(view, tables, reconcilers, trial);
    if (reconcilers.length > 0)
      replace(list, section('Modules of this cluster', modulesTable(reconcilers)));
  });
}
