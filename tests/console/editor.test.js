/** Tests the example collaborative editor with lost responses, offline edits and a node failure. */
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { after, before, test } from 'node:test';
import { accessibilityViolations, launch } from './browser.js';
import { freePorts, TIMEOUT_MS, ROOT, send, waitUntilHealthy, start, until } from './cluster.js';

let cluster;
let browser;
let server;
let origin;

before(async () => {
  const [port] = await freePorts(1);
  origin = `http://127.0.0.1:${port}`;
  cluster = await start({ access: `[access]\norigins = ["${origin}"]\n` });
  const env = { PORT: port, KINFOLD_ENDPOINT: cluster.nodes.map(({ url }) => url).join() };
  server = spawn(process.execPath, [`${ROOT}examples/editor/serve.mjs`], { env });
  await once(server.stdout, 'data');
  browser = await launch();
  await waitUntilHealthy(cluster);
});

after(async () => {
  server?.kill();
  await browser?.close();
  await cluster?.stop();
});

async function openEditor(note) {
  const context = await browser.newContext();
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  const errors = [];
  page.on('pageerror', (error) => errors.push(error));
  await page.goto(`${origin}/?note=${note}`);
  const area = page.getByRole('textbox');
  const expectStatus = (message) => page.getByRole('status').getByText(message).waitFor();
  await expectStatus(/^Saved$/u);
  return {
    page,
    context,
    expectStatus,
    async type(key, text) {
      await area.press(key);
      await page.keyboard.type(text, { delay: 15 });
    },
    async expectText(text) {
      const isShown = until(text, async () => (await area.inputValue()) === text);
      await isShown.catch(async () => assert.equal(await area.inputValue(), text));
      await expectStatus(/^Saved$/u);
      assert.deepEqual(errors, []);
    },
  };
}

test('a save retried after a lost response is applied once', async () => {
  const ann = await openEditor('lost');
  const path = 'v1/tables/texts/items/lost';
  // In the second case, another client writes through the same node before the editor retries.
  for (const [character, concurrentEdit, expected] of [
    ['a', null, 'a'],
    ['b', { at: 0, insert: '> ' }, '> ab'],
  ]) {
    let isLost = false;
    await ann.page.route(`**/${path}*`, async (route) => {
      if (isLost || route.request().method() !== 'PUT') return route.continue();
      isLost = true;
      await route.fetch();
      const node = { url: new URL(route.request().url()).origin };
      if (concurrentEdit)
        await send(node, 'POST', `${path}/operations`, concurrentEdit, { 'Idempotency-Key': 'k' });
      return route.abort();
    });
    await ann.type('End', character);
    await until('the response is dropped', () => isLost);
    await ann.expectText(expected);
  }
  await ann.type('End', 'c');
  await (await openEditor('lost')).expectText('> abc');
});

test('typing during a save that returns no context is merged with concurrent edits', async () => {
  const ann = await openEditor('grown');
  const path = 'v1/tables/texts/items/grown';
  await ann.type('End', 'buy tea');
  await ann.expectText('buy tea');
  let isAnswered = false;
  await ann.page.route(`**/${path}*`, async (route) => {
    if (isAnswered || route.request().method() !== 'PUT') return route.continue();
    isAnswered = true;
    const response = await route.fetch();
    const node = { url: new URL(route.request().url()).origin };
    const edits = [{ insert: ' and milk' }, { at: 4, insert: 'green ' }, { at: 0, insert: '1. ' }];
    await send(node, 'POST', `${path}/operations`, edits, { 'Idempotency-Key': 'k' });
    await ann.type('Backspace', ',');
    await ann.type('Home', '> ');
    return route.fulfill({ response, status: 409, json: { code: 'stored_before', stored: 'maybe' } });
  });
  await ann.type('End', '!');
  const merged = '> 1. buy green tea, and milk';
  await ann.expectText(merged);
  await (await openEditor('grown')).expectText(merged);
});

test('a save of a version that is too old is repeated on the current text', async () => {
  const ann = await openEditor('stale');
  const path = 'v1/tables/texts/items/stale';
  await ann.type('End', 'buy tea');
  await ann.expectText('buy tea');
  let staleContext;
  await ann.page.route(`**/${path}*`, async (route) => {
    const request = route.request();
    if (request.method() !== 'PUT') return route.continue();
    const context = request.headers()['kinfold-context'];
    if (staleContext === undefined) {
      staleContext = context;
      const node = { url: new URL(request.url()).origin };
      await send(node, 'POST', `${path}/operations`, { at: 0, insert: '1. ' }, { 'Idempotency-Key': 'k' });
    }
    if (context !== staleContext) return route.continue();
    const headers = { 'access-control-allow-origin': origin };
    return route.fulfill({ status: 409, headers, json: { code: 'version_too_old', stored: 'no' } });
  });
  await ann.type('End', '!');
  await ann.expectText('1. buy tea!');
  await (await openEditor('stale')).expectText('1. buy tea!');
});

test('concurrent edits merge, including offline edits during a node failure', async () => {
  const [ann, bob] = [await openEditor('shopping'), await openEditor('shopping')];
  await ann.type('End', 'buy tea');
  await bob.expectText('buy tea');
  assert.deepEqual(await accessibilityViolations(bob.page), []);

  await Promise.all([ann.type('Home', 'Please '), bob.type('End', ' and milk')]);
  for (const window of [ann, bob]) await window.expectText('Please buy tea and milk');

  await bob.context.setOffline(true);
  await bob.type('End', ', and <b>figs</b> 🍎');
  await bob.expectStatus('Not saved yet');
  const ring = await (await send(cluster.nodes[0], 'GET', 'v1/cluster/ring/texts/shopping')).json();
  await cluster.kill(cluster.nodes.find(({ name }) => name === ring.preference_list[0].node));
  await ann.type('Home', 'Today: ');
  await ann.expectText('Today: Please buy tea and milk');

  await bob.context.setOffline(false);
  const merged = 'Today: Please buy tea and milk, and <b>figs</b> 🍎';
  for (const window of [ann, bob]) await window.expectText(merged);

  await ann.page.getByLabel('Cut this window off').check();
  await ann.type('End', '!');
  await bob.type('Home', '1. ');
  await bob.expectText(`1. ${merged}`);
  await ann.page.getByLabel('Cut this window off').uncheck();
  for (const window of [ann, bob]) await window.expectText(`1. ${merged}!`);
});
