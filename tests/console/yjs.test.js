/** Tests the Yjs example editor through two nodes, and the console's view of its document. */
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { after, before, test } from 'node:test';
import { start as startProcess } from '../common/processes.mjs';
import { accessibilityViolations, launch, open } from './browser.js';
import { freePorts, ROOT, start, TIMEOUT_MS, until } from './cluster.js';

let cluster;
let browser;
let server;
let origin;

before(async () => {
  const [port] = await freePorts(1);
  origin = `http://127.0.0.1:${port}`;
  cluster = await start({ access: `[access]\norigins = ["${origin}"]\n` });
  await cluster.waitUntilHealthy();
  const cwd = `${ROOT}examples/yjs`;
  execFileSync('npm', ['ci', '--ignore-scripts'], { cwd });
  const env = { PORT: port, KINFOLD_ENDPOINT: cluster.urls.join() };
  const stdio = ['ignore', 'pipe', 'inherit'];
  server = startProcess(process.execPath, ['serve.mjs'], { cwd, env, stdio });
  await once(server.stdout, 'readable');
  browser = await launch();
});

after(async () => {
  server?.kill();
  await browser?.close();
  await cluster?.stop();
});

async function openEditor(index, room = 'team/notes', context = browser) {
  const page = await context.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  await page.goto(`${origin}/?room=${room}&node=${index}`);
  await page.getByText(`Connected to ${cluster.urls[index]}`).waitFor();
  return page;
}

/** Opens an editor that reaches no node. */
async function openOffline(room, context) {
  const page = await context.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  await page.routeWebSocket(/yjs/u, (socket) => socket.close());
  await page.goto(`${origin}/?room=${room}`);
  return page;
}

async function type(page, key, text) {
  await page.getByRole('textbox').press(key);
  await page.keyboard.type(text, { delay: 15 });
}

/** Waits until the editor shows this text, apart from the labels of other users' cursors. */
function expectText(page, text) {
  const read = (line) =>
    [...line.childNodes]
      .filter((node) => !node.matches?.('.cm-ySelectionCaret'))
      .map((node) => node.textContent)
      .join('');
  return until(text, async () => (await page.locator('.cm-line').evaluate(read)) === text);
}

test('the local copy keeps offline edits, and is cleared when the document is deleted', async () => {
  const context = await browser.newContext();
  const offline = await openOffline('draft', context);
  await type(offline, 'End', 'unsent');
  // A second tab without a connection can get the text only from the local copy.
  const probe = await openOffline('draft', context);
  await expectText(probe, 'unsent');
  await Promise.all([offline.close(), probe.close()]);

  const page = await openEditor(1, 'draft', context);
  const table = `${cluster.urls[2]}/v1/tables/docs`;
  const view = async () => (await fetch(`${table}/yjs/draft?view=json`)).json();
  await until('the text is stored', async () => (await view()).text === 'unsent');

  assert.ok((await fetch(`${table}/items/draft`, { method: 'DELETE' })).ok);
  await page.getByText(/deleted/u).waitFor();
  const databases = () => page.evaluate(() => indexedDB.databases());
  await until('the local copy is cleared', async () => (await databases()).length === 0);
  await type(await openEditor(1, 'draft', context), 'End', 'new');
  await until('only the new text is stored', async () => (await view()).text === 'new');
  await context.close();
});

test('two pages edit through different nodes, and the console shows the text', async () => {
  const [ann, bob] = [await openEditor(0), await openEditor(1)];
  await type(ann, 'End', 'buy tea');
  await expectText(bob, 'buy tea');
  await bob.locator('.cm-ySelectionCaret').waitFor();
  assert.deepEqual(await accessibilityViolations(bob), []);

  await cluster.nodes[0].kill();
  await Promise.all([type(ann, 'Home', 'Please '), type(bob, 'End', ' and <b>figs</b>')]);
  const text = 'Please buy tea and <b>figs</b>';
  for (const page of [ann, bob]) await expectText(page, text);

  const view = `${cluster.urls[2]}/v1/tables/docs/yjs/team/notes?view=json`;
  await until('the text is stored', async () => (await (await fetch(view)).json()).text === text);
  const { page, check } = await open(browser, cluster.nodes[2], '#/tables/docs/items/team%2Fnotes');
  await page.getByText(text).waitFor();
  assert.deepEqual(await accessibilityViolations(page), []);
  // Yjs operations are binary, so the console offers no form for them.
  await page.getByRole('link', { name: 'docs' }).click();
  await page.getByRole('table', { name: 'Items in docs' }).waitFor();
  assert.equal(await page.getByRole('button', { name: 'Create item…' }).count(), 0);
  await check();
});
