// Adds live updates, and form submission without a reload. Every page also works without this
// script.
//
// The file runs in each page, and also as a SharedWorker. The worker shares one event stream among
// all tabs, because a browser opens only six connections to a server.
"use strict";

// Delay before a request that failed is sent again.
const RETRY_MS = 3000;
// Once the user has stopped typing for this long, the task editor refreshes its preview of the next
// start times.
const TYPING_MS = 300;

if (typeof SharedWorkerGlobalScope !== "undefined") {
  const ports = new Set();
  let newest;
  listenTo("events", (state) => {
    newest = state;
    ports.forEach((port) => port.postMessage(state));
  });
  self.onconnect = ({ ports: [port] }) => {
    ports.add(port);
    port.onmessage = () => ports.delete(port);
    // Send the latest event to the newly connected page, in case the event occurred after the page
    // was rendered but before it connected.
    if (newest) port.postMessage(newest);
  };
} else {
  page();
}

// Opens the event stream. Calls `tell` with 'changed' for each event, and with 'offline' on an
// error. Reopens the stream if the server has rejected it.
function listenTo(url, tell) {
  const events = new EventSource(url);
  events.onmessage = () => tell("changed");
  events.onerror = () => {
    tell("offline");
    if (events.readyState === EventSource.CLOSED) setTimeout(() => listenTo(url, tell), RETRY_MS);
  };
  return events;
}

function page() {
  const $ = (selector, root = document) => root.querySelector(selector);
  const $$ = (selector, root = document) => [...root.querySelectorAll(selector)];
  const source = $("script").src;
  const live = $("#live");

  // ---- updating the page in place ----

  // Updates the DOM node `old` to match `now`. Preserves typed text, checkbox states, expanded
  // sections, and the elements that this script has added.
  function morph(old, now) {
    if (old.nodeType !== now.nodeType || old.nodeName !== now.nodeName) return old.replaceWith(now);
    if (old.nodeType !== Node.ELEMENT_NODE) {
      if (old.data !== now.data) old.data = now.data;
      return;
    }
    // Skip unchanged elements. Also skip the output of a run while it is being streamed. Once the
    // run has ended, the new page contains the final output, which replaces the streamed text.
    if ((old.dataset.own !== undefined && old.parentNode.dataset.follow) || old.isEqualNode(now))
      return;
    const kept = old.nodeName === "DETAILS" ? ["open"] : [];
    for (const { name } of [...old.attributes]) {
      if (!now.hasAttribute(name) && !kept.includes(name)) old.removeAttribute(name);
    }
    for (const { name, value } of now.attributes) {
      if (old.getAttribute(name) !== value && !kept.includes(name)) old.setAttribute(name, value);
    }
    if (old.nodeName === "TEXTAREA") {
      old.defaultValue = now.defaultValue;
      return;
    }
    // Match rows and sections by id, so that they are reused even if their position has changed.
    const byId = new Map(
      [...old.children].filter((child) => child.id).map((child) => [child.id, child]),
    );
    let place = old.firstChild;
    for (const next of [...now.childNodes]) {
      const same = next.id
        ? byId.get(next.id)
        : place && !place.id && place.nodeName === next.nodeName && place;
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

  // Keeps table rows in place while the user has scrolled down or is pointing at a row. `next` is
  // the updated page. The function removes any new rows from it, and returns how many it removed.
  function holdRows(next) {
    if (scrollY < 80 && !$("tbody tr:hover, tbody tr:focus-within")) return 0;
    let waiting = 0;
    for (const rows of $$("tbody", next)) {
      const section = rows.closest("[id]");
      const old = section && document.getElementById(section.id);
      if (!old) continue;
      const oldRows = $$("tbody tr[id]", old);
      const known = new Set(oldRows.map((row) => row.id));
      const newRows = new Map($$("tr[id]", rows).map((row) => [row.id, row]));
      waiting += [...newRows.keys()].filter((id) => !known.has(id)).length;
      if (oldRows.length)
        rows.replaceChildren(...oldRows.map((row) => newRows.get(row.id) || row.cloneNode(true)));
    }
    return waiting;
  }

  function show(html, url, mayHold) {
    const next = new DOMParser().parseFromString(html, "text/html");
    if (!$("main", next) || !$("body[data-up]", next)) return location.assign(url);
    const waiting = mayHold ? holdRows(next) : 0;
    const button = $("#new-rows");
    button.hidden = !waiting;
    button.textContent = `${waiting} new`;
    document.title = next.title;
    document.body.dataset.up = next.body.dataset.up;
    morph($("nav"), $("nav", next));
    const forms = $$("header form", next);
    $$("header form").forEach(
      (form, index) =>
        forms[index] && form.setAttribute("action", forms[index].getAttribute("action")),
    );
    // During an automatic update, do not remove the note with an action's result. That note stays
    // until the user does something else.
    $$(mayHold ? "body > .note:not(.result)" : "body > .note").forEach((note) => note.remove());
    $("main").before(...$$("body > .note", next));
    morph($("main"), $("main", next));
    // Copy the new hidden fields, such as the request key, into the header's forms. The calls to
    // `morph` above do not cover these forms.
    const fresh = $$("header input[type=hidden]", next);
    $$("header input[type=hidden]").forEach(
      (field, index) => fresh[index] && (field.value = fresh[index].value),
    );
    const zone = $("#you summary", next).textContent;
    if ($("#you summary").textContent !== zone)
      $("#you summary").textContent = $("#you input[name=tz]").value = zone;
    $$("[data-all]").forEach((box) => (box.hidden = false));
    rememberZone();
    follow();
  }

  // ---- live updates ----

  let isPaused = false;
  let isOffline = false;
  let isMissing = false;
  let isLoading = false;
  // Whether the response to a form was shown after the current update had been requested.
  let isOvertaken = false;
  let retry;
  const opened = new Set();

  // Whether live updates must wait, because the user has paused them or is interacting with the
  // page.
  function busy() {
    const typed = $$("main input:not([type=checkbox]):not([type=hidden]), main textarea").some(
      (f) => f.value !== f.defaultValue,
    );
    const ticked = $$("main input[type=checkbox]").some(
      (box) => box.checked !== box.defaultChecked,
    );
    const selected = !getSelection().isCollapsed && $("main").contains(getSelection().anchorNode);
    const open =
      [...opened].some((part) => part.isConnected && part.open) || !!$("main :popover-open");
    return isPaused || typed || ticked || selected || open;
  }

  function mark() {
    const isBusy = busy();
    live.hidden = false;
    live.textContent = isOffline ? "offline" : isBusy ? "updates paused" : "live";
    live.classList.toggle("paused", isOffline || isBusy);
    if (!isBusy && isMissing) refresh();
  }

  async function refresh(isWanted) {
    // Do not automatically refresh pages marked `data-still`, such as confirmations and the task
    // editor.
    if ($("main [data-still]") && !isWanted) return;
    isMissing = true;
    if (isLoading || ((document.hidden || busy()) && !isWanted)) return;
    isLoading = true;
    isMissing = isOvertaken = false;
    clearTimeout(retry);
    try {
      const response = await fetch(location.href, { headers: { accept: "text/html" } });
      const html = await response.text();
      isOffline = false;
      if (response.redirected && !response.url.includes("/ui/"))
        return location.assign(response.url);
      if (!isOvertaken && (!busy() || isWanted)) show(html, response.url, !isWanted);
      else isMissing = true;
    } catch {
      isOffline = true;
      // Retry after a delay, because the event stream will not report this change again.
      retry = setTimeout(refresh, RETRY_MS);
    } finally {
      isLoading = false;
      mark();
    }
  }

  const heard = (state) => {
    isOffline = state === "offline";
    if (!isOffline) refresh();
    mark();
  };

  function listen() {
    if (window.SharedWorker) {
      const { port } = new SharedWorker(source);
      port.onmessage = ({ data }) => heard(data);
      const leave = () => {
        port.postMessage("left");
        // Reconnect on `pageshow`, because the back button can restore this page without reloading
        // it.
        addEventListener("pageshow", listen, { once: true });
      };
      addEventListener("pagehide", leave, { once: true });
      return;
    }
    let events;
    const connect = () => {
      events?.close();
      events = document.hidden ? null : listenTo(`${document.body.dataset.up}events`, heard);
    };
    document.addEventListener("visibilitychange", connect);
    connect();
  }

  // ---- streaming a run's output ----

  let stream;
  async function follow() {
    const output = $("pre[data-follow]");
    const from = output?.dataset.follow;
    if (!from || document.hidden) return stream?.abort();
    if (stream && !stream.signal.aborted && stream.output === output) return;
    stream?.abort();
    const mine = (stream = new AbortController());
    mine.output = output;
    const code = $("code", output);
    // Mark the element so that `morph` skips it. From now on, only the output stream changes its
    // text.
    code.dataset.own = "";
    const url = new URL(from, location);
    if (code.dataset.place) url.searchParams.set("from", code.dataset.place);
    if (/[^\n]$/.test(code.textContent)) url.searchParams.set("within", 1);
    try {
      const response = await fetch(url, { signal: mine.signal });
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = ""; ;) {
        const { value, done } = await reader.read();
        if (done) break;
        const lines = (rest + value).split("\n");
        rest = lines.pop();
        for (const line of lines) {
          const [to, html] = JSON.parse(line);
          code.dataset.place = to;
          code.insertAdjacentHTML("beforeend", html);
          // Keep only about the last 200,000 characters on the page. The user can download the
          // output to see the earlier part.
          let extra = code.textContent.length - 200_000;
          while (extra > 0 && code.firstChild !== code.lastChild) {
            extra -= code.firstChild.textContent.length;
            code.firstChild.remove();
          }
        }
      }
    } catch {
      // Ignore the error: the run has moved to another worker, or the page was hidden. The next
      // page update reopens the stream.
    } finally {
      mine.abort();
    }
  }

  // ---- forms ----

  document.addEventListener("submit", async (event) => {
    const form = event.target;
    if (
      form.method !== "post" ||
      form.action.endsWith("/logout") ||
      form.matches("[data-navigates]")
    )
      return;
    event.preventDefault();
    if (form.dataset.sent) return;
    form.dataset.sent = "1";
    const body = new URLSearchParams(new FormData(form, event.submitter));
    try {
      const response = await fetch(form.action, { method: "POST", body });
      const html = await response.text();
      opened.clear();
      $("main :popover-open")?.hidePopover();
      const old = location.href.split("#")[0];
      const url = response.url.split("#")[0];
      if (url !== old) history.pushState(null, "", url);
      isOvertaken = true;
      show(html, url, false);
      $$("main form").forEach((each) => each.reset());
    } catch {
      // No response arrived, so ask the user to try again. That is safe, because a form takes
      // effect only once, however often it is sent.
      live.hidden = false;
      live.textContent = "no answer, try again";
    } finally {
      delete form.dataset.sent;
      mark();
    }
  });

  // While the user types in the task editor, update the preview of the task's next start times.
  let typing;
  document.addEventListener("input", ({ target: { form } }) => {
    if (!form || !$("#preview", form)) return;
    clearTimeout(typing);
    const mine = (typing = setTimeout(async () => {
      const sent = fetch(form.action, {
        method: "POST",
        body: new URLSearchParams(new FormData(form)),
      });
      const html = await sent.then((response) => response.text()).catch(() => "");
      const next = $("#preview", new DOMParser().parseFromString(html, "text/html"));
      if (next && mine === typing) morph($("#preview"), next);
    }, TYPING_MS));
  });

  document.addEventListener("toggle", mark, true);
  document.addEventListener("change", (event) => {
    if (event.target.dataset.all !== undefined) {
      $$("input[name=item]", event.target.form).forEach(
        (box) => (box.checked = event.target.checked),
      );
    }
    mark();
  });
  document.addEventListener("click", (event) => {
    const part = event.target.closest("main summary")?.parentElement;
    if (part) part.open ? opened.delete(part) : opened.add(part);
    if (event.target === live) isPaused = !isPaused;
    if (event.target.id === "new-rows") {
      scrollTo(0, 0);
      refresh(true);
    }
    setTimeout(mark);
  });
  document.addEventListener("selectionchange", mark);
  document.addEventListener("input", mark);
  document.addEventListener("visibilitychange", () => {
    if (!document.hidden) refresh();
    follow();
  });
  addEventListener("popstate", () => refresh(true));

  // ---- time zone ----

  // Adds the displayed time zone to the page's URL, so that anyone who gets the link sees the same
  // times.
  function rememberZone() {
    const shown = $("#you summary").textContent;
    const url = new URL(location.href);
    if (url.searchParams.get("tz") === shown) return;
    url.searchParams.set("tz", shown);
    history.replaceState(null, "", url);
  }

  const own = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const isNew =
    !document.cookie.includes("sched-zone=") && !new URLSearchParams(location.search).has("tz");
  if (isNew && own) {
    document.cookie = `sched-zone=${encodeURIComponent(own)}; path=/; max-age=31536000; samesite=lax`;
  }
  const listZones = (list) =>
    list?.replaceChildren(
      ...["UTC", ...Intl.supportedValuesOf("timeZone")].map((name) => new Option(name)),
    );
  $("#you").addEventListener("toggle", () => listZones($("#zones")), { once: true });
  listZones($("#choices-zone"));
  $$("[data-all]").forEach((box) => (box.hidden = false));
  const isKept = document.cookie.includes("sched-zone=");
  // On the first visit, update the page to the browser's time zone. Use `refresh`, because a full
  // reload would cancel the navigation if the user has just clicked a link.
  if (isNew && isKept && own !== $("#you summary").textContent) refresh(true);
  else rememberZone();
  listen();
  follow();
  mark();
}
