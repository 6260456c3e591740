// Pages follow the cluster, and do not disturb a user who works with them.
import { assert, cli, enqueue, json, test, ui, until } from './support.mjs';

const CHANGES = 100;

await test('live', async open => {
  for (let number = 0; number < 30; number += 1) await enqueue('--name', `task-${String(number).padStart(2, '0')}`, '--manual', '--sample', 'ok');
  const context = await open({ viewport: { width: 1280, height: 600 } });
  const page = await context.newPage();
  await page.goto(await ui());
  const base = page.url().split('/ui/')[0];

  // The first page learns the viewer's time zone in place. A reload could replace a page that the viewer opens meanwhile.
  await page.waitForFunction(() => document.querySelector('#you summary').textContent === 'Europe/Zurich');
  await page.waitForFunction(() => new URL(location).searchParams.get('tz') === 'Europe/Zurich');
  assert.equal(await page.evaluate(() => performance.getEntriesByType('navigation')[0].type), 'navigate');

  await page.goto(`${base}/ui/tasks`);
  await page.waitForFunction(() => document.querySelector('#live').textContent === 'live');

  // A change is visible within 2 s.
  await cli('pause', 'task-03');
  await page.waitForFunction(() => /task-03[^]*?PAUSED/.test(document.querySelector('main').textContent), null, { timeout: 3000 });
  await cli('resume', 'task-03');

  // 100 changes arrive while the user works.
  await page.evaluate(() => scrollTo(0, 200));
  await page.locator('tbody tr:nth-child(8) input').check();
  await page.locator('tbody tr:nth-child(9) .name a').focus();
  await page.fill('.filter input[type=search]', 'half a wor');
  await page.locator('tbody tr:nth-child(9) .name a').focus();
  const look = () => page.evaluate(() => ({
    scroll: scrollY,
    focus: document.activeElement.textContent,
    typed: document.querySelector('.filter input').value,
    ticked: [...document.querySelectorAll('tbody input')].findIndex(box => box.checked),
  }));
  const before = await look();
  const names = Array.from({ length: CHANGES / 2 }, (_, index) => `task-${String(index % 20).padStart(2, '0')}`);
  for (const name of names) {
    await cli('run', name);
    await cli('explain', name);
  }
  assert.deepEqual(await look(), before);
  assert.match(await page.textContent('#live'), /paused/);

  // It goes on once nothing is ticked and typed.
  await page.fill('.filter input[type=search]', '');
  await page.locator('tbody tr:nth-child(8) input').uncheck();
  await page.waitForFunction(() => document.querySelector('#live').textContent === 'live');

  // Twelve tabs load over HTTP/1.1, and are live.
  const tabs = [];
  for (let number = 0; number < 12; number += 1) {
    const tab = await context.newPage();
    await tab.goto(`${base}/ui/tasks`, { timeout: 5000 });
    tabs.push(tab);
  }
  await cli('pause', 'task-05');
  for (const tab of tabs) {
    await tab.bringToFront();
    await until('a tab is live', () => tab.evaluate(() => /task-05[^]*?PAUSED/.test(document.querySelector('main').textContent)), 5);
  }

  // The output of a run appears as it is written.
  await enqueue('--name', 'talks', '--manual', '--', '/bin/sh', '-c', 'echo first; sleep 3; echo second; sleep 30');
  await cli('run', 'talks');
  const id = (await json('get', 'talks')).id;
  await page.bringToFront();
  await until('the page of the run', async () => {
    await page.goto(`${base}/ui/runs/${id}:1`);
    return (await page.textContent('main')).includes('first');
  });
  await page.waitForFunction(() => document.querySelector('pre.output').textContent.includes('second'), null, { timeout: 10_000 });
});
