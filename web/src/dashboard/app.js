// Live updates, keys and forms without a reload. Every page works without this script.
//
// The file runs twice: in pages, and as a SharedWorker that keeps one event stream for all tabs of the browser, which opens only six
// connections to a server.
'use strict';

// Delay before a request that failed is sent again.
const RETRY_MS = 3000;
// Pause in typing after which the editor asks for the next starts.
const TYPING_MS = 300;

if (typeof SharedWorkerGlobalScope !== 'undefined') {
  const ports = new Set();
  let newest;
  listenTo('events', state => {
    newest = state;
    ports.forEach(port => port.postMessage(state));
  });
  self.onconnect = ({ ports: [port] }) => {
    ports.add(port);
    port.onmessage = () => ports.delete(port);
    // The page was rendered before it connected, so it may have missed this event.
    if (newest) port.postMessage(newest);
  };
} else {
  page();
}

// Reports changes, and whether the node answers. A stream that was refused is opened again.
function listenTo(url, tell) {
  const events = new EventSource(url);
  events.onmessage = () => tell('changed');
  events.onerror = () => {
    tell('offline');
    if (events.readyState === EventSource.CLOSED) setTimeout(() => listenTo(url, tell), RETRY_MS);
  };
  return events;
}

function page() {
  const $ = (selector, root = document) => root.querySelector(selector);
  const $$ = (selector, root = document) => [...root.querySelectorAll(selector)];
  const source = $('script').src;
  const live = $('#live');

  // ---- one page becomes another ----

  // Keeps the user's changes (texts, ticks, open parts) and the elements that the script has made.
  function morph(old, now) {
    if (old.nodeType !== now.nodeType || old.nodeName !== now.nodeName) return old.replaceWith(now);
    if (old.nodeType !== Node.ELEMENT_NODE) {
      if (old.data !== now.data) old.data = now.data;
      return;
    }
    // The stream owns the output until the run has ended. Then the page has its last lines.
    if ((old.dataset.own !== undefined && old.parentNode.dataset.follow) || old.isEqualNode(now)) return;
    const kept = old.nodeName === 'DETAILS' ? ['open'] : [];
    for (const { name } of [...old.attributes]) {
      if (!now.hasAttribute(name) && !kept.includes(name)) old.removeAttribute(name);
    }
    for (const { name, value } of now.attributes) {
      if (old.getAttribute(name) !== value && !kept.includes(name)) old.setAttribute(name, value);
    }
    if (old.nodeName === 'TEXTAREA') {
      old.defaultValue = now.defaultValue;
      return;
    }
    // Rows and sections are found by their ids, wherever they are now.
    const byId = new Map([...old.children].filter(child => child.id).map(child => [child.id, child]));
    let place = old.firstChild;
    for (const next of [...now.childNodes]) {
      const same = next.id ? byId.get(next.id) : place && !place.id && place.nodeName === next.nodeName && place;
      if (!same) {
        old.insertBefore(next, place);
        continue;
      }
      if (same === place) place = place.nextSibling;
      else old.insertBefore(same, place);
      morph(same, next);
    }
    while (place) {
      const next = place.nextSibling;
      place.remove();
      place = next;
    }
  }

  // While the user reads or points at a list, its rows stay where they are. New ones wait.
  function holdRows(next) {
    if (scrollY < 80 && !$('tbody tr:hover, tbody tr:focus-within')) return 0;
    let waiting = 0;
    for (const rows of $$('tbody', next)) {
      const section = rows.closest('[id]');
      const old = section && document.getElementById(section.id);
      if (!old) continue;
      const oldRows = $$('tbody tr[id]', old);
      const known = new Set(oldRows.map(row => row.id));
      const newRows = new Map($$('tr[id]', rows).map(row => [row.id, row]));
      waiting += [...newRows.keys()].filter(id => !known.has(id)).length;
      if (oldRows.length) rows.replaceChildren(...oldRows.map(row => newRows.get(row.id) || row.cloneNode(true)));
    }
    return waiting;
  }

  function show(html, url, mayHold) {
    const next = new DOMParser().parseFromString(html, 'text/html');
    if (!$('main', next) || !$('body[data-up]', next)) return location.assign(url);
    const waiting = mayHold ? holdRows(next) : 0;
    const button = $('#new-rows');
    button.hidden = !waiting;
    button.textContent = `${waiting} new`;
    document.title = next.title;
    document.body.dataset.up = next.body.dataset.up;
    morph($('nav'), $('nav', next));
    const forms = $$('header form', next);
    $$('header form').forEach((form, index) => forms[index] && form.setAttribute('action', forms[index].getAttribute('action')));
    // The result of an action stays until the user does something else.
    $$(mayHold ? 'body > .note:not(.result)' : 'body > .note').forEach(note => note.remove());
    $('main').before(...$$('body > .note', next));
    morph($('main'), $('main', next));
    // Forms in the header have a key of their own.
    const fresh = $$('header input[type=hidden]', next);
    $$('header input[type=hidden]').forEach((field, index) => fresh[index] && (field.value = fresh[index].value));
    const zone = $('#you summary', next).textContent;
    if ($('#you summary').textContent !== zone) $('#you summary').textContent = $('#you input[name=tz]').value = zone;
    $$('[data-all]').forEach(box => (box.hidden = false));
    rememberZone();
    follow();
  }

  // ---- live updates ----

  let isPaused = false;
  let isOffline = false;
  let isMissing = false;
  let isLoading = false;
  let retry;
  const opened = new Set();

  // Why nothing may change now.
  function busy() {
    const typed = $$('main input:not([type=checkbox]):not([type=hidden]), main textarea').some(f => f.value !== f.defaultValue);
    const ticked = $$('main input[type=checkbox]').some(box => box.checked !== box.defaultChecked);
    const selected = !getSelection().isCollapsed && $('main').contains(getSelection().anchorNode);
    const open = [...opened].some(part => part.isConnected && part.open) || !!$('main :popover-open');
    return isPaused || typed || ticked || selected || open;
  }

  function mark() {
    const isBusy = busy();
    live.hidden = false;
    live.textContent = isOffline ? 'offline' : isBusy ? 'updates paused' : 'live';
    live.classList.toggle('paused', isOffline || isBusy);
    if (!isBusy && isMissing) refresh();
  }

  async function refresh(isWanted) {
    // Questions and half-written tasks stay.
    if ($('main [data-still]') && !isWanted) return;
    isMissing = true;
    if (isLoading || ((document.hidden || busy()) && !isWanted)) return;
    isLoading = true;
    isMissing = false;
    clearTimeout(retry);
    try {
      const response = await fetch(location.href, { headers: { accept: 'text/html' } });
      const html = await response.text();
      isOffline = false;
      if (response.redirected && !response.url.includes('/ui/')) return location.assign(response.url);
      if (!busy() || isWanted) show(html, response.url, !isWanted);
      else isMissing = true;
    } catch {
      isOffline = true;
      // The stream does not report this change again.
      retry = setTimeout(refresh, RETRY_MS);
    } finally {
      isLoading = false;
      mark();
    }
  }

  const heard = state => {
    isOffline = state === 'offline';
    if (!isOffline) refresh();
    mark();
  };

  function listen() {
    if (window.SharedWorker) {
      const { port } = new SharedWorker(source);
      port.onmessage = ({ data }) => heard(data);
      const leave = () => {
        port.postMessage('left');
        // The back button can show this page again without loading it.
        addEventListener('pageshow', listen, { once: true });
      };
      addEventListener('pagehide', leave, { once: true });
      return;
    }
    let events;
    const connect = () => {
      events?.close();
      events = document.hidden ? null : listenTo(`${document.body.dataset.up}events`, heard);
    };
    document.addEventListener('visibilitychange', connect);
    connect();
  }

  // ---- output that grows ----

  let stream;
  async function follow() {
    const output = $('pre[data-follow]');
    const from = output?.dataset.follow;
    if (!from || document.hidden) return stream?.abort();
    if (stream && !stream.signal.aborted && stream.output === output) return;
    stream?.abort();
    const mine = (stream = new AbortController());
    mine.output = output;
    const code = $('code', output);
    // From now on, only the stream changes the text.
    code.dataset.own = '';
    const url = new URL(from, location);
    if (code.dataset.place) url.searchParams.set('from', code.dataset.place);
    if (/[^\n]$/.test(code.textContent)) url.searchParams.set('within', 1);
    try {
      const response = await fetch(url, { signal: mine.signal });
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = ''; ; ) {
        const { value, done } = await reader.read();
        if (done) break;
        const lines = (rest + value).split('\n');
        rest = lines.pop();
        for (const line of lines) {
          const [to, html] = JSON.parse(line);
          code.dataset.place = to;
          code.insertAdjacentHTML('beforeend', html);
          // The beginning is in the file.
          let extra = code.textContent.length - 200_000;
          while (extra > 0 && code.firstChild !== code.lastChild) {
            extra -= code.firstChild.textContent.length;
            code.firstChild.remove();
          }
        }
      }
    } catch {
      // The run is elsewhere now, or the page is hidden. The next update tries again.
    } finally {
      mine.abort();
    }
  }

  // ---- forms ----

  document.addEventListener('submit', async event => {
    const form = event.target;
    if (form.method !== 'post' || form.action.endsWith('/logout') || form.matches('[data-navigates]')) return;
    event.preventDefault();
    if (form.dataset.sent) return;
    form.dataset.sent = '1';
    const body = new URLSearchParams(new FormData(form, event.submitter));
    try {
      const response = await fetch(form.action, { method: 'POST', body });
      const html = await response.text();
      opened.clear();
      $('main :popover-open')?.hidePopover();
      const old = location.href.split('#')[0];
      const url = response.url.split('#')[0];
      if (url !== old) history.pushState(null, '', url);
      show(html, url, false);
      $$('main form').forEach(each => each.reset());
    } catch {
      // The answer was lost. The same form can be sent again: it has effect once.
      live.hidden = false;
      live.textContent = 'no answer, try again';
    } finally {
      delete form.dataset.sent;
      mark();
    }
  });

  // The editor shows the next starts of what has been typed so far.
  let typing;
  document.addEventListener('input', ({ target: { form } }) => {
    if (!form || !$('#preview', form)) return;
    clearTimeout(typing);
    const mine = (typing = setTimeout(async () => {
      const sent = fetch(form.action, { method: 'POST', body: new URLSearchParams(new FormData(form)) });
      const html = await sent.then(response => response.text()).catch(() => '');
      const next = $('#preview', new DOMParser().parseFromString(html, 'text/html'));
      if (next && mine === typing) morph($('#preview'), next);
    }, TYPING_MS));
  });

  document.addEventListener('toggle', mark, true);
  document.addEventListener('change', event => {
    if (event.target.dataset.all !== undefined) {
      $$('input[name=item]', event.target.form).forEach(box => (box.checked = event.target.checked));
    }
    if (event.target.id === 'keys') localStorage.setItem('keys', event.target.checked ? 'on' : 'off');
    mark();
  });
  document.addEventListener('click', event => {
    const part = event.target.closest('main summary')?.parentElement;
    if (part) part.open ? opened.delete(part) : opened.add(part);
    if (event.target === live) isPaused = !isPaused;
    if (event.target.id === 'new-rows') {
      scrollTo(0, 0);
      refresh(true);
    }
    setTimeout(mark);
  });
  document.addEventListener('selectionchange', mark);
  document.addEventListener('input', mark);
  document.addEventListener('visibilitychange', () => {
    if (!document.hidden) refresh();
    follow();
  });
  addEventListener('popstate', () => refresh(true));

  // ---- keys ----

  const pages = { n: 'now', t: 'tasks', r: 'runs', q: 'queues', l: 'timeline', w: 'workers', c: 'cluster' };
  const help = [
    ['/', 'find'], ['g then n t r q l w c', 'Now, Tasks, Runs, Queues, Timeline, Workers, Cluster'], ['j k', 'next and previous row'],
    ['x', 'select the row'], ['Enter', 'open it'], ['o', 'its output'], ['r', 'retry'], ['.', 'pause updates'], ['?', 'this help'],
  ];
  let isGoing = false;

  function row(step) {
    const rows = $$('main tbody tr').filter(each => $('a, button, input', each));
    const current = rows.findIndex(each => each.contains(document.activeElement));
    const next = rows[Math.max(0, Math.min(rows.length - 1, current + step))];
    (next && ($('.name a', next) || $('a, button', next)))?.focus();
  }

  function press(key) {
    const place = document.activeElement.closest('tr') || $('main');
    $(`[data-key=${key}]`, place)?.click();
  }

  document.addEventListener('keydown', event => {
    const isTyping = event.target.closest('input:not([type=checkbox]), textarea, select, dialog');
    if (event.ctrlKey || event.metaKey || event.altKey || isTyping || localStorage.getItem('keys') === 'off') return;
    const goes = isGoing && pages[event.key];
    isGoing = event.key === 'g';
    if (goes) return location.assign(document.body.dataset.up + goes);
    const actions = {
      '/': () => $('header input[type=search]').focus(),
      j: () => row(1),
      k: () => row(-1),
      x: () => $('input[name=item]', document.activeElement.closest('tr') || document.createElement('p'))?.click(),
      o: () => press('o'),
      r: () => press('r'),
      '.': () => live.click(),
      '?': showHelp,
    };
    if (!actions[event.key]) return;
    event.preventDefault();
    actions[event.key]();
  });

  function showHelp() {
    const dialog = document.createElement('dialog');
    const list = document.createElement('dl');
    for (const [keys, text] of help) {
      const [line, name, value] = ['div', 'dt', 'dd'].map(tag => document.createElement(tag));
      name.append(Object.assign(document.createElement('kbd'), { textContent: keys }));
      value.textContent = text;
      line.append(name, value);
      list.append(line);
    }
    const close = Object.assign(document.createElement('button'), { textContent: 'Close', onclick: () => dialog.close() });
    dialog.append(list, close);
    dialog.onclose = () => dialog.remove();
    document.body.append(dialog);
    dialog.showModal();
  }

  // ---- time zone ----

  // The link names the zone, so that others see the same times.
  function rememberZone() {
    const shown = $('#you summary').textContent;
    const url = new URL(location.href);
    if (url.searchParams.get('tz') === shown) return;
    url.searchParams.set('tz', shown);
    history.replaceState(null, '', url);
  }

  const own = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const isNew = !document.cookie.includes('sched-zone=') && !new URLSearchParams(location.search).has('tz');
  if (isNew && own) {
    document.cookie = `sched-zone=${encodeURIComponent(own)}; path=/; max-age=31536000; samesite=lax`;
  }
  const listZones = list => list?.replaceChildren(...['UTC', ...Intl.supportedValuesOf('timeZone')].map(name => new Option(name)));
  $('#you').addEventListener('toggle', () => listZones($('#zones')), { once: true });
  listZones($('#choices-zone'));
  $('#keys').checked = localStorage.getItem('keys') !== 'off';
  $$('[data-all]').forEach(box => (box.hidden = false));
  const isKept = document.cookie.includes('sched-zone=');
  // Reloading would take back a click on a link.
  if (isNew && isKept && own !== $('#you summary').textContent) refresh(true);
  else rememberZone();
  listen();
  follow();
  mark();
}
