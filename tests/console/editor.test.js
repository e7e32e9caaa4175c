/** The example of an editor: two windows, one of which loses its network, while a node dies. */
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { after, before, test } from 'node:test';
import { barriers, launch } from './browser.js';
import { freePorts, PATIENCE_MS, ROOT, send, settled, start, until } from './cluster.js';

let cluster;
let browser;
let server;
let site;

before(async () => {
  const [port] = await freePorts(1);
  site = `http://127.0.0.1:${port}`;
  cluster = await start({ access: `[access]\norigins = ["${site}"]\n` });
  const env = { PORT: port, KINFOLD_ENDPOINT: cluster.nodes.map(({ url }) => url).join() };
  server = spawn(process.execPath, [`${ROOT}examples/editor/serve.mjs`], { env });
  await once(server.stdout, 'data');
  browser = await launch();
  await settled(cluster);
});

after(async () => {
  server?.kill();
  await browser?.close();
  await cluster?.stop();
});

async function windowOn(note) {
  const context = await browser.newContext();
  context.setDefaultTimeout(PATIENCE_MS);
  const page = await context.newPage();
  const errors = [];
  page.on('pageerror', (error) => errors.push(error));
  await page.goto(`${site}/?note=${note}`);
  const area = page.getByRole('textbox');
  const says = (words) => page.getByRole('status').getByText(words).waitFor();
  await says(/^Saved$/u);
  return {
    page,
    context,
    says,
    async types(key, text) {
      await area.press(key);
      await page.keyboard.type(text, { delay: 15 });
    },
    async shows(text) {
      const isShown = until(text, async () => (await area.inputValue()) === text);
      await isShown.catch(async () => assert.equal(await area.inputValue(), text));
      await says(/^Saved$/u);
      assert.deepEqual(errors, []);
    },
  };
}

test('a save whose answer is lost counts once', async () => {
  const ann = await windowOn('lost');
  const path = 'v1/tables/texts/items/lost';
  // The second time somebody writes at the same node before the window asks again.
  for (const [letter, other, shown] of [
    ['a', null, 'a'],
    ['b', { at: 0, insert: '> ' }, '> ab'],
  ]) {
    let isLost = false;
    await ann.page.route(`**/${path}*`, async (route) => {
      if (isLost || route.request().method() !== 'PUT') return route.continue();
      isLost = true;
      await route.fetch();
      const node = { url: new URL(route.request().url()).origin };
      if (other) await send(node, 'POST', `${path}/operations`, other, { 'Idempotency-Key': 'k' });
      return route.abort();
    });
    await ann.types('End', letter);
    await until('the answer is lost', () => isLost);
    await ann.shows(shown);
  }
  await ann.types('End', 'c');
  await (await windowOn('lost')).shows('> abc');
});

test('both texts merge', async () => {
  const [ann, bob] = [await windowOn('shopping'), await windowOn('shopping')];
  await ann.types('End', 'buy tea');
  await bob.shows('buy tea');
  assert.deepEqual(await barriers(bob.page), []);

  await Promise.all([ann.types('Home', 'Please '), bob.types('End', ' and milk')]);
  for (const window of [ann, bob]) await window.shows('Please buy tea and milk');

  await bob.context.setOffline(true);
  await bob.types('End', ', and <b>figs</b> 🍎');
  await bob.says('Not saved yet');
  const ring = await (await send(cluster.nodes[0], 'GET', 'v1/cluster/ring/texts/shopping')).json();
  await cluster.kill(cluster.nodes.find(({ name }) => name === ring.preference_list[0].node));
  await ann.types('Home', 'Today: ');
  await ann.shows('Today: Please buy tea and milk');

  await bob.context.setOffline(false);
  const merged = 'Today: Please buy tea and milk, and <b>figs</b> 🍎';
  for (const window of [ann, bob]) await window.shows(merged);

  await ann.page.getByLabel('Cut this window off').check();
  await ann.types('End', '!');
  await bob.types('Home', '1. ');
  await bob.shows(`1. ${merged}`);
  await ann.page.getByLabel('Cut this window off').uncheck();
  for (const window of [ann, bob]) await window.shows(`1. ${merged}!`);
});
