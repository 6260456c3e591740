// The leader dies, then a second node. The last one shows what it knows, says how old that is, and recovers by itself.
import { assert, ask, enqueue, nodes, test, ui, until } from './support.mjs';

const LOAD_MS = 1000;
const LOADS_MAX = 10;

await test('quorum', async open => {
  await enqueue('--name', 'report', '--cron', '0 3 * * *', '--sample', 'ok');
  const leader = Number(await ask('leader'));
  const [second, last] = [0, 1, 2].filter(node => node !== leader);
  const page = await (await open()).newPage();
  await page.goto(await ui(nodes[last]));
  await page.waitForFunction(() => document.querySelector('#live').textContent === 'live');
  await ask(`kill ${leader}`);
  await ask(`kill ${second}`);

  // The open page notices.
  await until('the open page says it', async () => /no leader|does not answer/i.test(await page.textContent('.note')), 30);
  for (const path of ['now', 'tasks', 'runs', 'timeline', 'workers', 'cluster']) {
    // Other tests share this machine and may delay any load. A page that waits for an answer that cannot come is slow every time.
    const times = [];
    do {
      const begun = Date.now();
      await page.goto(new URL(`/ui/${path}`, page.url()).href);
      times.push(Date.now() - begun);
    } while (times.at(-1) >= LOAD_MS && times.length < LOADS_MAX);
    assert(times.at(-1) < LOAD_MS, `${path} took ${times} ms`);
    assert.match(await page.textContent('.note'), /what node \d+ knew at .* ago/);
  }
  await page.goto(new URL('/ui/tasks', page.url()).href);
  assert.match(await page.textContent('main'), /report/);

  await ask(`start ${leader}`);
  await ask(`start ${second}`);
  await until('the page recovers', async () => (await page.locator('.note').count()) === 0, 60);
});
