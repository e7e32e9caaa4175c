/**
 * The Modules page, which lists modules, dry-runs them on stored items and uploads them.
 */
import { fetchJson, fetchTables, isCancelled, apiPath, Problem, sendJson } from './api.js';
import { renderViolation, violationFromProblem } from './counterexample.js';
import { announce, field, h, replace, statusBadge, table } from './dom.js';
import {
  renderImpact,
  renderLawStatus,
  renderReport,
  runDryRun,
  warnIfIncomplete,
} from './dry-run.js';
import { defaultModuleName, describeFile, fittingTable } from './module-fit.js';
import { failureCount } from './modules.js';
import { formatBytes, pluralize, formatNumber, renderText } from './text.js';
import {
  routeUrl,
  runOrShowError,
  confirmAction,
  renderError,
  heading,
  InputError,
  section,
} from './ui.js';

/** @typedef {import('./types.js').Module} Module */
/** @typedef {import('./types.js').Table} Table */
/** @typedef {import('./ui.js').View} View */

/** The maximum module size that a node accepts. */
const MAX_MODULE_BYTES = 32 << 20;
/** The default number of items in a dry run, small enough to finish within seconds. */
const DEFAULT_ITEM_LIMIT = 1000;
const MAX_ITEM_LIMIT = 100_000;
/** The first four bytes of every WebAssembly binary. */
const WASM_MAGIC = [0x00, 0x61, 0x73, 0x6d];

/** @param {string} name */
const moduleUrl = (name) => routeUrl(['modules', encodeURIComponent(name)]);

/**
 * Throws if the file is too large or is not WebAssembly, which saves a failed upload.
 * @param {File} file
 */
async function checkFile(file) {
  if (file.size > MAX_MODULE_BYTES) {
    throw new InputError(
      `${file.name} is ${formatBytes(file.size)}; the maximum module size is ${formatBytes(MAX_MODULE_BYTES)}.`,
    );
  }
  const start = new Uint8Array(await file.slice(0, WASM_MAGIC.length).arrayBuffer());
  if (!WASM_MAGIC.every((byte, index) => start[index] === byte)) {
    throw new InputError(
      `${file.name} is not a WebAssembly file. Build one with “kinfold reconciler build”.`,
    );
  }
}

/**
 * Opens the upload dialog, which lists the tables that the new version would affect.
 * @param {File} file
 * @param {Table[]} tables
 * @param {Table | undefined} selectedTable
 * @param {Element} container receives the counterexample if the law check fails
 */
function openUploadDialog(file, tables, selectedTable, container) {
  const name = h('input', {
    id: 'push-name',
    value: defaultModuleName(file),
    autocomplete: 'off',
    spellcheck: 'false',
  });
  const assignCheckbox = h('input', { id: 'push-use', type: 'checkbox' });
  const effect = h('p', { 'aria-live': 'polite' });
  const updateEffect = () => {
    const affectedTables = tables.filter(
      (definition) =>
        (definition.reconciler === name.value.trim() && !definition['reconciler_digest']) ||
        definition['validator'] === name.value.trim() ||
        (assignCheckbox.checked && definition === selectedTable),
    );
    const names = affectedTables.map((definition) => definition.name).join(', ');
    effect.textContent = names
      ? `The module will take effect on all nodes for: ${names}.`
      : tables.some(({ reconciler }) => reconciler === name.value.trim())
        ? 'The tables that use this name are pinned to a version, so clients are not affected.'
        : 'No table uses this name yet, so clients are not affected.';
  };
  name.addEventListener('input', updateEffect);
  assignCheckbox.addEventListener('input', updateEffect);
  updateEffect();
  let isUploaded = false;
  /** @type {Set<'upload' | 'assignment'>} the steps whose impact the dialog has shown */
  const reviewed = new Set();
  confirmAction({
    title: 'Upload this module?',
    content: [
      field('Name', name),
      effect,
      selectedTable &&
        h(
          'p',
          { class: 'check' },
          assignCheckbox,
          h(
            'label',
            { for: assignCheckbox.id },
            `Use as the reconciler for ${selectedTable.name} (currently ${selectedTable.reconciler ?? 'none'})`,
          ),
        ),
    ],
    submitLabel: 'Upload',
    errorTitle: () =>
      isUploaded
        ? `Uploaded the module, but did not assign it to ${selectedTable?.name}`
        : 'Failed to upload the module',
    explain: renderImpact,
    action: async (signal, isConfirmed) => {
      isUploaded = false;
      const moduleName = name.value.trim();
      if (!moduleName) throw new InputError('Enter a module name.');
      if (!isConfirmed) reviewed.clear();
      /**
       * Runs one step. It is confirmed only after its own impact was shown.
       * @param {'upload' | 'assignment'} step
       * @param {string} target
       * @param {(query: string) => Promise<any>} request
       */
      const runStep = async (step, target, request) => {
        try {
          const query = reviewed.has(step) ? `?confirm=${encodeURIComponent(target)}` : '';
          warnIfIncomplete(await request(query));
        } catch (error) {
          if (error instanceof Problem && error.code === 'needs_confirm') reviewed.add(step);
          throw error;
        }
      };
      const path = `v1/reconcilers/${encodeURIComponent(moduleName)}`;
      const headers = { 'Content-Type': 'application/wasm' };
      try {
        await runStep('upload', moduleName, (query) =>
          fetchJson(path + query, { method: 'PUT', headers, body: file, signal }),
        );
      } catch (error) {
        const example = error instanceof Problem && error.document.counterexample;
        if (example) {
          const violation = violationFromProblem(
            /** @type {import('./types.js').Counterexample} */ (example),
          );
          replace(
            container,
            section('Upload rejected: law check failed', renderViolation(violation)),
          );
        }
        throw error;
      }
      isUploaded = true;
      if (selectedTable && assignCheckbox.checked) {
        await runStep('assignment', selectedTable.name, (query) =>
          sendJson('PATCH', apiPath(selectedTable.name) + query, { reconciler: moduleName }, signal),
        );
      }
      announce('Module uploaded.');
      location.hash = moduleUrl(moduleName);
    },
  });
}

/** @param {Module} module */
function healthBadge({ health, violations }) {
  const violation = violations?.find(({ active }) => active);
  if (violation) return statusBadge('bad', `not ${violation.law}`);
  if (health?.quarantined_since) return statusBadge('bad', 'quarantined');
  if (health?.regressed_items)
    return statusBadge('bad', `rejects ${pluralize(health.regressed_items, 'item')}`);
  const failures = health ? failureCount(health) : 0;
  if (failures > 0) return statusBadge('warn', pluralize(failures, 'failure'));
  return statusBadge('good', 'healthy');
}

/** @param {Module[]} modules */
function modulesTable(modules) {
  const rows = modules.map((module) => [
    h('a', { href: moduleUrl(module.name) }, renderText(module.name)),
    module.tables.join(', ') || '–',
    healthBadge(module),
    renderLawStatus(module.laws),
    formatNumber(module.versions.length),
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
 * @param {Element} container
 */
function showDryRunForm({ query, signal }, tables, modules, container) {
  /** @type {File | null} */
  let file = null;
  const outcome = h('div');
  const fileInfo = h('p', { class: 'muted', 'aria-live': 'polite' }, 'or drop it here');
  const input = h('input', { id: 'module-file', type: 'file', accept: '.wasm,application/wasm' });
  const moduleSelect = h(
    'select',
    { id: 'module-known' },
    h('option', { value: '' }, 'Selected file'),
    ...modules
      .filter(({ kind }) => kind !== 'validator')
      .map(({ name }) => h('option', { value: name }, name)),
  );
  const names = tables.map(({ name, reconciler }) =>
    h('option', { value: name }, `${name} (${reconciler ?? 'none'})`),
  );
  const noTable = h('option', { value: '' }, 'Choose a table');
  const tableInput = h('select', { id: 'dry-run-table' }, noTable, ...names);
  const limit = h('input', {
    id: 'dry-run-limit',
    type: 'number',
    min: '1',
    max: String(MAX_ITEM_LIMIT),
    value: String(DEFAULT_ITEM_LIMIT),
  });
  const uploadButton = h('button', { type: 'button', hidden: true }, 'Upload module…');
  tableInput.value = query.get('table') ?? '';
  moduleSelect.value = query.get('module') ?? '';

  // A table that the user has chosen stays selected.
  let isTableChosen = tableInput.value !== '';
  tableInput.addEventListener('change', () => (isTableChosen = tableInput.value !== ''));
  /** @param {import('./module-fit.js').Candidate | undefined} candidate */
  const preselectTable = (candidate) => {
    if (!candidate || isTableChosen) return;
    tableInput.value = fittingTable(candidate, tables, modules)?.name ?? '';
  };
  /** @type {import('./module-fit.js').Candidate | undefined} */
  let fileCandidate;
  const preselectForModule = () =>
    preselectTable(modules.find(({ name }) => name === moduleSelect.value) ?? fileCandidate);
  moduleSelect.addEventListener('change', preselectForModule);
  preselectForModule();
  /** Settles once the selected file has been checked. */
  let fileCheck = Promise.resolve();

  /** @param {File | undefined} selectedFile */
  const selectFile = (selectedFile) => {
    if (!selectedFile) return;
    file = selectedFile;
    moduleSelect.value = '';
    fileInfo.textContent = formatBytes(selectedFile.size);
    uploadButton.hidden = true;
    replace(outcome);
    fileCheck = runOrShowError(outcome, 'Invalid module file', async () => {
      await checkFile(selectedFile);
      fileCandidate = await describeFile(selectedFile);
      preselectForModule();
      uploadButton.hidden = false;
    });
  };
  input.addEventListener('change', () => selectFile(input.files?.[0]));
  uploadButton.addEventListener('click', () => {
    const selectedTable = tables.find(({ name }) => name === tableInput.value);
    const canMerge = fileCandidate?.kind !== 'validator';
    if (file) openUploadDialog(file, tables, canMerge ? selectedTable : undefined, outcome);
  });

  let controller = new AbortController();
  signal.addEventListener('abort', () => controller.abort());
  const start = async (/** @type {Event} */ event) => {
    event.preventDefault();
    await fileCheck;
    controller.abort();
    controller = new AbortController();
    const runController = controller;
    const progress = h('div');
    const stop = h('button', { type: 'button', onclick: () => runController.abort() }, 'Stop');
    replace(outcome, progress, stop);
    try {
      const candidate = moduleSelect.value ? { reconciler: moduleSelect.value } : file;
      if (!candidate)
        throw new InputError('Choose a module first: a .wasm file or an installed module.');
      if (candidate instanceof File) await checkFile(candidate);
      if (tables.length === 0) {
        throw new InputError(
          'A dry run needs a table. To check only the merge laws, use “kinfold reconciler check”.',
        );
      }
      if (!tableInput.value) throw new InputError('Choose a table for the dry run.');
      const options = {
        limit: Number(limit.value),
        signal: runController.signal,
        container: progress,
      };
      const report = await runDryRun(tableInput.value, candidate, options);
      replace(outcome, ...renderReport(report));
      const title = outcome.querySelector('h2');
      title?.setAttribute('tabindex', '-1');
      title?.focus();
      announce('Dry run complete.');
    } catch (error) {
      if (signal.aborted || runController !== controller) return;
      if (isCancelled(error))
        replace(outcome, h('p', { role: 'status' }, 'Stopped. Nothing was changed.'));
      else replace(outcome, renderError(error, 'Dry run failed'));
    }
  };

  const dropZone = h(
    'div',
    { class: 'drop' },
    h('label', { for: input.id }, 'Module file (.wasm)'),
    input,
    fileInfo,
  );
  dropZone.addEventListener('dragover', (event) => {
    event.preventDefault();
    dropZone.classList.add('over');
  });
  dropZone.addEventListener('dragleave', () => dropZone.classList.remove('over'));
  dropZone.addEventListener('drop', (event) => {
    event.preventDefault();
    dropZone.classList.remove('over');
    if (!event.dataTransfer?.files.length) return;
    input.files = event.dataTransfer.files;
    selectFile(input.files[0]);
  });
  replace(
    container,
    h(
      'form',
      { onsubmit: start, novalidate: true },
      dropZone,
      h(
        'div',
        { class: 'line' },
        field('Module', moduleSelect),
        field('Table', tableInput),
        field('Item limit', limit),
        h('button', { type: 'submit', class: 'primary' }, 'Start dry run'),
        uploadButton,
      ),
    ),
    outcome,
  );
}

/** @param {View} view */
export function showModules(view) {
  const { main, signal } = view;
  const dryRunPanel = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const list = h('div');
  replace(
    main,
    heading('Modules'),
    h(
      'p',
      { class: 'muted' },
      'Upload a module, or test it first with a dry run on a table’s items. A dry run does not install the module or affect clients.',
    ),
    dryRunPanel,
    list,
  );
  void runOrShowError(dryRunPanel, 'Failed to load tables and modules', async () => {
    const [tables, { reconcilers = [] }] = await Promise.all([
      fetchTables(signal),
      // An access key may permit dry runs on a table without permitting a list of all modules.
      /** @type {Promise<{ reconcilers?: Module[] }>} */ (
        fetchJson('v1/reconcilers', { signal, allowedStatuses: [403] })
      ),
    ]);
    showDryRunForm(view, tables, reconcilers, dryRunPanel);
    if (reconcilers.length > 0)
      replace(list, section('Installed modules', modulesTable(reconcilers)));
  });
}
