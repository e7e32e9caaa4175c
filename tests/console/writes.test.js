/**
 * Tests that each kind of write changes only what its user has changed. Every case runs with a key
 * that lacks `observe`, both directly and behind a shipped proxy.
 */
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { after, before, describe, test } from 'node:test';
import { accessibilityViolations, launch, open } from './browser.js';
import { startSecured, until } from './cluster.js';
import { hasProxy, startProxy } from './proxy.js';

const PNG = Buffer.from('89504e470d0a1a0a0000000d49484452ff00fe', 'hex');
const GIF = Buffer.from('474946383961ff00800d0a', 'hex');
const STRICT = { consistency: 'strict' };
/** Each has a default TTL, which a write must not give to an item that exists. */
const TABLES = {
  plain: { n: 1 },
  latest: { n: 1, reconciler: 'lww' },
  carts: { n: 1, reconciler: 'cart-union' },
  sorted: { n: 1, sort_keys: true, max_value_bytes: 1000 },
  documents: { n: 1, reconciler: 'json' },
  counters: { n: 1, reconciler: 'pn-counter' },
  texts: { n: 1, reconciler: 'text' },
  sets: { n: 1, reconciler: 'or-set' },
  locks: STRICT,
  stock: { ...STRICT, reconciler: 'counter' },
};

let cluster;
let browser;
let proxy;
let accessKey;

before(async () => {
  cluster = await startSecured();
  for (const [name, table] of Object.entries(TABLES))
    await cluster.asAdmin('PUT', `v1/tables/${name}`, { ...table, expire_after: '1h' });
  accessKey = await cluster.createKey('read,write:*');
  browser = await launch();
  if (hasProxy) proxy = await startProxy(cluster.nodes[0]);
});

after(async () => {
  proxy?.stop();
  await browser?.close();
  await cluster?.stop();
});

/** Sends one request in a batch, which can address every key, and returns its answer. */
async function request(kind, table, key, fields) {
  const [partition_key, sort_key] = [key].flat();
  const requests = [{ [kind]: { table, partition_key, sort_key, ...fields } }];
  return (await (await cluster.asAdmin('POST', 'v1/batch', { requests })).json()).answers[0];
}

const put = (table, key, bytes, content_type, expires = 'never', context = undefined) =>
  request('put', table, key, {
    value_base64: Buffer.from(bytes).toString('base64'),
    content_type,
    expires,
    context,
  });

const operate = (table, key, body, expires = 'keep') =>
  request('operation', table, key, { body, ...(expires === 'keep' ? {} : { expires }) });

/** Returns an item's bytes, content type and expiry time, or its status if it has no single value. */
async function stored(table, key) {
  const item = await request('get', table, key, { base64: true });
  if (item.status !== 200) return item.status;
  return [Buffer.from(item.value_base64, 'base64'), item.content_type, item.expires ?? 'never'];
}

const assertStored = async (table, key, bytes, type, expires = 'never') =>
  assert.deepEqual(await stored(table, key), [Buffer.from(bytes), type, expires], `${table} ${key}`);

/** Asserts that an item is new, and so has the table's default TTL. */
async function assertCreated(table, key, bytes, type) {
  const [, , expires] = await stored(table, key);
  assert.ok(Date.parse(expires) <= Date.now() + 3_600_000, `${table} expires ${expires}`);
  await assertStored(table, key, bytes, type, expires);
}

const LATER = '2099-01-31T12:00:00Z';
const JSON_TYPE = 'application/json';

for (const route of ['directly', 'behind Apache']) {
  const skip = route !== 'directly' && !hasProxy;
  if (skip) console.log('SKIPPED: apache2 is not installed');

  describe(route, { skip }, () => {
    // The two routes share the tables, so each has its own items, and its own key of dots.
    const dots = route === 'directly' ? '..' : '.';
    const own = (name) => `${name}/${route}`;

    /** Opens a page, and returns it with shortcuts for its dialog. */
    async function visit(table, key, keyToUse = accessKey) {
      const node = route === 'directly' ? cluster.nodes[0] : { page: proxy.url };
      const segments = [key ?? []].flat().map((it) => encodeURIComponent(it).replaceAll('.', '%2E'));
      const hash = ['#/tables', table, ...(key ? ['items', ...segments] : [])].join('/');
      const { page, check } = await open(browser, node, hash, {}, keyToUse);
      const dialog = page.getByRole('dialog');
      const press = (name) => page.getByRole('button', { name, exact: true }).first().click();
      const submit = async (name = 'Save') => {
        await dialog.getByRole('button', { name, exact: true }).click();
        await dialog.waitFor({ state: 'detached' });
      };
      const expectRejection = async (message, name = 'Save') => {
        await dialog.getByRole('button', { name, exact: true }).click();
        await dialog.getByRole('alert').getByText(message).waitFor();
      };
      return { page, check, dialog, press, submit, expectRejection };
    }

    test('a change of the TTL or the content type keeps the bytes', async () => {
      const values = [
        [PNG, 'image/png'],
        ['\ufeff{ "price": 19.90,\r\n "2": 1e2, "1": "\\u00e9" }\n', JSON_TYPE],
        ['{ "price": 19.90,\r\n "2": 1e2, "1": "\\u00e9" }\n', JSON_TYPE],
        ['', JSON_TYPE],
      ];
      for (const [table, key] of [
        ['latest', own('ttl')],
        ['locks', own('ttl')],
        ['latest', dots],
        ['locks', dots],
      ]) {
        const { page, check, dialog, press, submit } = await visit(table, key);
        for (const [bytes, type] of values) {
          await put(table, key, bytes, type);
          await page.reload();
          await press('Edit…');
          await dialog.getByLabel('TTL').fill(LATER);
          await submit();
          const [, , expires] = await stored(table, key);
          assert.equal(Date.parse(expires), Date.parse(LATER));
          await assertStored(table, key, bytes, type, expires);
          if (bytes !== PNG) continue;
          await press('Edit…');
          await dialog.getByLabel('Content type').fill('image/x-test');
          await submit();
          await assertStored(table, key, bytes, 'image/x-test', expires);
        }
        await check();
      }
    });

    test('an edit keeps the line endings and the numbers that it does not touch', async () => {
      const key = own('lines');
      await put('plain', key, 'a\r\nb\n\r\nc\rd\ne', 'text/plain');
      const { page, check, dialog, press, submit } = await visit('plain', key);
      const type = async (...keys) => {
        await press('Edit…');
        await dialog.getByLabel('Value').focus();
        for (const name of keys) await page.keyboard.press(name);
        await submit();
      };
      await type('Control+End', '!');
      await assertStored('plain', key, 'a\r\nb\n\r\nc\rd\ne!', 'text/plain');
      // Split the first line, delete the first of two adjacent breaks, and change the last line.
      await type('Control+Home', 'Enter', 'ArrowDown', 'End', 'Delete', 'Control+End', '?');
      await assertStored('plain', key, '\r\na\r\nb\r\nc\rd\ne!?', 'text/plain');
      await check();

      await put('locks', dots, '{"price": 19.90,\n "n": 1}\n', JSON_TYPE);
      const dotted = await visit('locks', dots);
      await dotted.press('Edit…');
      const area = dotted.dialog.getByLabel('Value');
      await area.fill((await area.inputValue()).replace('"n": 1', '"n": 2'));
      await dotted.submit();
      await assertStored('locks', dots, '{"price": 19.90,\n "n": 2}\n', JSON_TYPE);
      await dotted.check();
    });

    test('typed text is never saved under a charset that would misread it', async () => {
      const [key, latin1] = [own('charset'), 'text/plain; charset=ISO-8859-1'];
      await put('plain', key, 'Hello', latin1);
      const { check, dialog, press, submit, expectRejection } = await visit('plain', key);
      await press('Edit…');
      await dialog.getByLabel('Value').fill('Hello Jürgen');
      await expectRejection('would read differently as ISO-8859-1');
      await assertStored('plain', key, 'Hello', latin1);
      await dialog.getByLabel('Content type').fill('text/plain; charset=utf-8');
      await submit();
      await assertStored('plain', key, 'Hello Jürgen', 'text/plain; charset=utf-8');
      await check();
    });

    test('any sibling can be kept, and the item keeps its expiry', async () => {
      for (const [index, bytes, type] of [
        [0, PNG, 'image/png'],
        [1, GIF, 'image/gif'],
        [2, '', 'text/plain'],
      ]) {
        const key = own(`siblings-${index}`);
        await put('plain', key, PNG, 'image/png');
        await put('plain', key, GIF, 'image/gif');
        await put('plain', key, '', 'text/plain');
        const { page, check, submit } = await visit('plain', key);
        const card = page.getByRole('listitem').filter({ hasText: type });
        await card.getByRole('button', { name: 'Resolve with this value…' }).click();
        await submit();
        await assertStored('plain', key, bytes, type);
        await check();
      }
    });

    test('resolving a conflict keeps the expiry and the spelling of numbers', async () => {
      const key = own('conflict');
      const { context } = await put('documents', key, '{"price":1}', JSON_TYPE);
      for (const price of ['19.90', '5'])
        await put('documents', key, `{"price":${price}}`, JSON_TYPE, 'never', context);
      const { page, check, submit } = await visit('documents', key);
      await page.getByRole('button', { name: 'Edit…' }).click();
      assert.equal(await page.getByLabel('Content type').isEditable(), false);
      await page.keyboard.press('Escape');
      await page.getByRole('button', { name: 'Keep this value…' }).last().click();
      await submit();
      await assertStored('documents', key, '{"price":19.90}', JSON_TYPE);
      await check();
    });

    test('an operation keeps the expiry, and applies to the version that was shown', async () => {
      for (const [table, first, concurrent, typed, expected] of [
        ['counters', { add: 1 }, { add: 2 }, '{"add": 4}', '7'],
        ['texts', { at: 0, insert: 'ab' }, { at: 0, insert: '>' }, '{"at": 0, "delete": 1}', '>b'],
        ['sets', { add: 'old' }, { add: 'new' }, '{"clear": true}', '["new"]'],
      ]) {
        const key = own('operation');
        await operate(table, key, first, 'never');
        const { check, dialog, press, submit } = await visit(table, key);
        await press('Apply operation…');
        await operate(table, key, concurrent, 'never');
        await dialog.getByRole('textbox').fill(typed);
        await submit('Apply');
        const [bytes, , expires] = await stored(table, key);
        assert.deepEqual([String(bytes), expires], [expected, 'never'], table);
        await check();
      }
    });

    test('a write never overrides one that its user has not seen', async () => {
      const key = own('stale');
      await operate('stock', key, { add: 1 }, 'never');
      const stock = await visit('stock', key);
      await stock.press('Apply operation…');
      await operate('stock', key, { add: 5 }, 'never');
      await stock.dialog.getByRole('textbox').fill('{"set": 2}');
      await stock.expectRejection('Another client changed the item.', 'Apply');
      await stock.page.reload();
      await stock.press('Apply operation…');
      await stock.submit('Apply');
      await assertStored('stock', key, '7', JSON_TYPE);
      await stock.check();

      await put('latest', key, 'old', 'text/plain');
      const { check, dialog, press, expectRejection } = await visit('latest', key);
      await press('Edit…');
      await dialog.getByLabel('TTL').fill('');
      await expectRejection('Enter a TTL');
      await dialog.getByLabel('TTL').fill(LATER);
      await put('latest', key, 'newer', 'text/plain');
      await expectRejection('Another client changed the item.');
      await press('Cancel');
      await press('Delete…');
      await expectRejection('Another client changed the item.', 'Delete');
      await assertStored('latest', key, 'newer', 'text/plain');
      await check();
    });

    test('a sibling that a reconciler merges can be kept, and the item deleted', async () => {
      const key = own('merged');
      for (const cart of ['{"fig":1}', '{"nut":1}']) await put('carts', key, cart, JSON_TYPE);
      const { page, check, press, submit } = await visit('carts', key);
      const card = page.getByRole('listitem').filter({ hasText: 'nut' });
      await card.getByRole('button', { name: 'Resolve with this value…' }).click();
      await submit();
      await assertStored('carts', key, '{"nut":1}', JSON_TYPE);
      await page.getByRole('heading', { name: 'Last write' }).waitFor();
      await press('Delete…');
      await submit('Delete');
      assert.equal(await stored('carts', key), 404);
      await check();
    });

    test('creating an item never changes one that exists', async () => {
      for (const table of ['plain', 'latest', 'documents', 'locks', 'counters', 'stock']) {
        const isCounter = ['counters', 'stock'].includes(table);
        const takenKeys = table === 'latest' ? [own('taken'), dots] : [own('taken')];
        const { check, dialog, press, submit, expectRejection } = await visit(table);
        await press('Create item…');
        await dialog.locator('textarea').fill('{"add":1}');
        for (const key of takenKeys) {
          if (isCounter) await operate(table, key, { add: 5 }, 'never');
          else await put(table, key, '{"old":1}', JSON_TYPE);
          const before = await stored(table, key);
          await dialog.getByLabel('Key', { exact: true }).fill(key);
          await expectRejection('The item already exists.');
          assert.deepEqual(await stored(table, key), before, table);
        }
        await dialog.getByLabel('Key', { exact: true }).fill(own('free'));
        await submit();
        await assertCreated(table, own('free'), isCounter ? '1' : '{"add":1}', JSON_TYPE);
        await check();
      }
    });

    test('an expired item can be created again', async () => {
      const [tables, key] = [['plain', 'latest', 'documents', 'locks'], own('expired')];
      for (const table of tables) await put(table, key, '{"old":1}', JSON_TYPE, '1s');
      for (const table of tables) {
        await until('the item has expired', async () => (await stored(table, key)) === 404);
        const { check, dialog, press, submit } = await visit(table, key);
        await press('Create…');
        await dialog.getByLabel('Value').fill('{"new":1}');
        await submit();
        await assertCreated(table, key, '{"new":1}', JSON_TYPE);
        await check();
      }
    });

    test('a write whose response was lost is applied once', async () => {
      const key = own('retried');
      const { page, check, dialog, press, submit, expectRejection } = await visit('counters');
      await page.route('**/operations*', (it) => it.fetch().then(() => it.abort()), { times: 1 });
      await press('Create item…');
      await dialog.getByLabel('Key', { exact: true }).fill(key);
      await expectRejection('The write may have succeeded.');
      await submit();
      await assertCreated('counters', key, '1', JSON_TYPE);
      await check();
    });

    test('a value is downloaded and replaced byte for byte', async () => {
      const key = [own('file'), 'logo'];
      await put('sorted', key, PNG, 'image/png', LATER);
      const [, , expires] = await stored('sorted', key);
      const { page, check, dialog, press, submit, expectRejection } = await visit('sorted', key);
      const [download] = await Promise.all([page.waitForEvent('download'), press('Download')]);
      assert.deepEqual(readFileSync(await download.path()), PNG);

      const choose = (buffer) =>
        dialog.getByLabel(/a file/u).setInputFiles({ name: 'a.gif', mimeType: 'image/gif', buffer });
      await press('Edit…');
      assert.deepEqual(await accessibilityViolations(page), []);
      await choose(Buffer.alloc(1001));
      await expectRejection('a.gif is 1001 B, but the table’s limit is 1000 B.');
      await choose(GIF);
      await submit();
      await assertStored('sorted', key, GIF, 'image/png', expires);

      await press('Delete…');
      await dialog.getByText(`${key.join(' / ')} will be deleted from sorted.`).waitFor();
      await submit('Delete');
      assert.equal(await stored('sorted', key), 404);

      await press('Create…');
      await choose(GIF);
      await submit();
      await assertCreated('sorted', key, GIF, 'image/gif');
      await check();
    });

    test('an edit stays open while another access key is entered', async () => {
      const key = own('rekeyed');
      await put('locks', key, 'old', 'text/plain');
      const reader = await cluster.createKey('read:*');
      const { page, check, dialog, press, submit, expectRejection } = await visit('locks', key, reader);
      await page.getByText('old', { exact: true }).waitFor();
      await press('Edit…');
      await dialog.getByLabel('Value').fill('new');
      await expectRejection('Your access key needs the permission write:');
      await press('Enter access key…');
      const keyDialog = page.getByRole('dialog', { name: 'Access key' });
      await keyDialog.getByLabel('Key').fill(accessKey);
      await page.keyboard.press('Enter');
      await keyDialog.waitFor({ state: 'detached' });
      await submit();
      await assertStored('locks', key, 'new', 'text/plain');
      await check();
    });

    test('a double click opens one dialog, and presses none of its buttons', async () => {
      const key = own('clicked');
      await put('locks', key, 'kept', 'text/plain');
      const { page, check, dialog } = await visit('locks', key);
      const edit = page.getByRole('button', { name: 'Edit…' });
      // Both clicks come before the first read of the item has finished.
      await edit.evaluate((button) => [button.click(), button.click()]);
      await dialog.first().waitFor();
      await page.waitForLoadState('networkidle');
      assert.equal(await dialog.count(), 1);
      await page.keyboard.press('Escape');

      const writes = [];
      page.on('request', (it) => it.method() === 'GET' || writes.push(it.method()));
      await page.getByRole('button', { name: 'Delete…' }).click();
      const submit = dialog.getByRole('button', { name: 'Delete', exact: true });
      await submit.dispatchEvent('click', { detail: 2 });
      await dialog.getByRole('button', { name: 'Cancel' }).click();
      assert.deepEqual(writes, []);
      await assertStored('locks', key, 'kept', 'text/plain');
      await check();
    });
  });
}
