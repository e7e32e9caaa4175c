/**
 * The Modules page, which lists modules, dry-runs them on stored items and uploads them.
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

/** The maximum module size that a node accepts. */
const MAX_MODULE_BYTES = 8 << 20;
/** The default number of items in a dry run, small enough to finish within seconds. */
const USUAL_LIMIT = 1000;
const MAX_LIMIT = 100_000;
/** The first four bytes of every WebAssembly binary. */
const MAGIC = [0x00, 0x61, 0x73, 0x6d];

/** @param {string} name */
const moduleAddress = (name) => address(['playground', encodeURIComponent(name)]);

/**
 * Throws if the file is too large or is not WebAssembly, which saves a failed upload.
 * @param {File} file
 */
async function checkFile(file) {
  if (file.size > MAX_MODULE_BYTES) {
    throw new Mistake(
      `${file.name} is ${bytes(file.size)}; the maximum module size is ${bytes(MAX_MODULE_BYTES)}.`,
    );
  }
  const start = new Uint8Array(await file.slice(0, MAGIC.length).arrayBuffer());
  if (!MAGIC.every((byte, place) => start[place] === byte)) {
    throw new Mistake(
      `${file.name} is not a WebAssembly file. Build one with “kinfold reconciler build”.`,
    );
  }
}

/**
 * Opens the upload dialog, which lists the tables that the new version would affect.
 * @param {File} file
 * @param {Table[]} tables
 * @param {Table | undefined} tried
 * @param {Element} place receives the counterexample if the law check fails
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
      ? `The module will take effect on all nodes for: ${names}.`
      : 'No table uses this name yet, so clients are not affected.';
  };
  name.addEventListener('input', tell_);
  use.addEventListener('input', tell_);
  tell_();
  let isPushed = false;
  confirm({
    title: 'Upload this module?',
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
            `Use as the reconciler for ${tried.name} (currently ${tried.reconciler ?? 'none'})`,
          ),
        ),
    ],
    verb: 'Upload',
    what: () =>
      isPushed
        ? `Uploaded the module, but did not assign it to ${tried?.name}`
        : 'Failed to upload the module',
    explain: harmOf,
    act: async (signal, isConfirmed) => {
      isPushed = false;
      const chosen = name.value.trim();
      if (!chosen) throw new Mistake('Enter a module name.');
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
          replace(place, section('Upload rejected: law check failed', drawCase(found)));
        }
        throw error;
      }
      isPushed = true;
      if (tried && use.checked) {
        const path = `${pathOf(tried.name)}${confirmed(tried.name)}`;
        await tell('PATCH', path, { reconciler: chosen }, signal);
      }
      announce('Module uploaded.');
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
      ? state('bad', 'quarantined')
      : module.health?.regressed_items
        ? state('bad', `rejects ${counted(module.health.regressed_items, 'item')}`)
      : module.health && failuresOf(module.health) > 0
        ? state('warn', counted(failuresOf(module.health), 'failure'))
        : state('good', 'healthy'),
    lawsOf(module.laws),
    number(module.versions.length),
  ]);
  const columns = [
    { title: 'Module' },
    { title: 'Tables' },
    { title: 'Health on this node' },
    { title: 'Law check', wide: true },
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
    h('option', { value: '' }, 'Selected file'),
    ...modules.map(({ name }) => h('option', { value: name }, name)),
  );
  const names = tables.map(({ name, reconciler }) =>
    h('option', { value: name }, `${name} (${reconciler ?? 'none'})`),
  );
  const tableInput = h('select', { id: 'dry-run-table' }, ...names);
  const limit = h('input', {
    id: 'dry-run-limit',
    type: 'number',
    min: '1',
    max: String(MAX_LIMIT),
    value: String(USUAL_LIMIT),
  });
  const pushButton = h('button', { type: 'button', hidden: true }, 'Upload module…');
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
    void attempt(outcome, 'Invalid module file', () => checkFile(given)).then(() => {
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
        throw new Mistake('Choose a module first: a .wasm file or an installed module.');
      if (candidate instanceof File) await checkFile(candidate);
      if (tables.length === 0) {
        throw new Mistake(
          'A dry run needs a table. To check only the merge laws, use “kinfold reconciler check”.',
        );
      }
      const options = { limit: Number(limit.value), signal: ours.signal, place: progress };
      const report = await run(tableInput.value, candidate, options);
      replace(outcome, ...reportOf(report));
      const title = outcome.querySelector('h2');
      title?.setAttribute('tabindex', '-1');
      title?.focus();
      announce('Dry run complete.');
    } catch (error) {
      if (signal.aborted || ours !== controller) return;
      if (isCancelled(error))
        replace(outcome, h('p', { role: 'status' }, 'Stopped. Nothing was changed.'));
      else replace(outcome, failure(error, 'Dry run failed'));
    }
  };

  const zone = h(
    'div',
    { class: 'drop' },
    h('label', { for: input.id }, 'Module file (.wasm)'),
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
        field('Module', known),
        field('Table', tableInput),
        field('Item limit', limit),
        h('button', { type: 'submit', class: 'primary' }, 'Start dry run'),
        pushButton,
      ),
    ),
    outcome,
  );
}

/** @param {View} view */
export function showPlayground(view) {
  const { main, signal } = view;
  const trial = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const list = h('div');
  replace(
    main,
    heading('Playground'),
    h(
      'p',
      { class: 'muted' },
      'Upload a module, or test it first with a dry run on a table’s items. A dry run does not install the module or affect clients.',
    ),
    trial,
    list,
  );
  void attempt(trial, 'Failed to load tables and modules', async () => {
    const [{ tables }, { reconcilers = [] }] = await Promise.all([
      /** @type {Promise<{ tables: Table[] }>} */ (ask('v1/tables', { signal })),
      // An access key may permit dry runs on a table without permitting a list of all modules.
      /** @type {Promise<{ reconcilers?: Module[] }>} */ (
        ask('v1/reconcilers', { signal, fine: [403] })
      ),
    ]);
    showTrial(view, tables, reconcilers, trial);
    if (reconcilers.length > 0)
      replace(list, section('Installed modules', modulesTable(reconcilers)));
  });
}
