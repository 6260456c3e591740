// Adds live updates, and form submission without a reload. Every page also works without this
// script.
//
// The file runs in each page, and also as a SharedWorker. The worker shares one event stream among
// all tabs, because a browser opens only six connections to a server.
//
// The event stream says only that something has changed. The page then fetches its own URL again
// (`refresh`), and edits the DOM to match the result (`morph`). Such an update is "automatic", in
// contrast to one that the user has asked for. It must not disturb the user, so it waits while they
// type, select or have something open (`isBusy`), and it holds back new rows under the pointer.
//
// Attributes in the HTML steer the script:
//   data-up         on the body: the relative path to `/ui/`
//   data-still      the page gets no automatic updates
//   data-navigates  the browser submits this form itself
//   data-follow     the URL that streams a run's output
//   data-own        set by this script on output that it streams; `data-place` is its next offset
"use strict";

// Delay before a request that failed is sent again.
const RETRY_MS = 3000;

// Once the user has stopped typing for this long, the task editor refreshes its preview of the next
// start times.
const TYPING_MS = 300;

// From this scroll position, in pixels, the user counts as having scrolled down.
const SCROLLED_PX_MIN = 80;

// The page keeps only about this much of a streamed output. The user can download the output to see
// the earlier part.
const OUTPUT_CHARACTERS_MAX = 200_000;

// How long the browser keeps the cookie with the time zone: one year.
const ZONE_COOKIE_SECONDS = 365 * 24 * 60 * 60;

if (typeof SharedWorkerGlobalScope !== "undefined") {
  runSharedWorker();
} else {
  runPage();
}

// Passes the state of one event stream on to all connected pages.
function runSharedWorker() {
  const ports = new Set();
  let latestState;

  listenTo("events", (state) => {
    latestState = state;
    for (const port of ports) {
      port.postMessage(state);
    }
  });

  self.onconnect = ({ ports: [port] }) => {
    ports.add(port);
    // A page sends a message only when it leaves.
    port.onmessage = () => ports.delete(port);

    // Send the latest event to the newly connected page, in case the event occurred after the page
    // was rendered but before it connected.
    if (latestState) {
      port.postMessage(latestState);
    }
  };
}

// Opens the event stream. Calls `onState` with 'changed' for each event, and with 'offline' on an
// error. Reopens the stream if the server has rejected it.
function listenTo(url, onState) {
  const events = new EventSource(url);
  events.onmessage = () => onState("changed");
  events.onerror = () => {
    onState("offline");
    if (events.readyState === EventSource.CLOSED) {
      setTimeout(() => listenTo(url, onState), RETRY_MS);
    }
  };
  return events;
}

// Holds the state and the functions of a page. Its last section starts them.
function runPage() {
  const $ = (selector, root = document) => root.querySelector(selector);
  const $$ = (selector, root = document) => [...root.querySelectorAll(selector)];
  const parsePage = (html) => new DOMParser().parseFromString(html, "text/html");

  // The property `id` of a form is its field with that name, if it has one.
  const idOf = (node) => node.getAttribute?.("id");

  const scriptUrl = $("script").src;
  const liveIndicator = $("#live");

  // ---- updating the page in place ----

  // Updates the page to match `html`, which came from `url`. An automatic update may hold back new
  // rows, and keeps the result of the user's last action.
  function showPage(html, url, { isAutomatic }) {
    const nextPage = parsePage(html);
    const isDashboardPage = $("main", nextPage) && $("body[data-up]", nextPage);
    if (!isDashboardPage) {
      location.assign(url);
      return;
    }

    const newRowCount = isAutomatic ? holdRows(nextPage) : 0;
    const newRowsButton = $("#new-rows");
    newRowsButton.hidden = newRowCount === 0;
    newRowsButton.textContent = `${newRowCount} new`;

    document.title = nextPage.title;
    document.body.dataset.up = nextPage.body.dataset.up;
    morph($("nav"), $("nav", nextPage));
    copyHeaderActions(nextPage);

    // During an automatic update, do not remove the note with an action's result. That note stays
    // until the user does something else.
    const oldNotes = $$(isAutomatic ? "body > .note:not(.result)" : "body > .note");
    for (const note of oldNotes) {
      note.remove();
    }
    $("main").before(...$$("body > .note", nextPage));

    morph($("main"), $("main", nextPage));
    copyHeaderFields(nextPage);

    showSelectAllBoxes();
    rememberZone();
    followOutput();
  }

  // Keeps table rows in place while the user has scrolled down or is pointing at a row. Removes any
  // new rows from `nextPage`, and returns their number.
  function holdRows(nextPage) {
    if (scrollY < SCROLLED_PX_MIN && !$("tbody tr:hover, tbody tr:focus-within")) {
      return 0;
    }

    let newRowCount = 0;
    for (const nextBody of $$("tbody", nextPage)) {
      const nextSection = nextBody.closest("[id]");
      const oldSection = nextSection && document.getElementById(idOf(nextSection));
      if (!oldSection) {
        continue;
      }

      const oldRows = $$("tbody tr[id]", oldSection);
      const oldIds = new Set(oldRows.map((row) => row.id));
      const nextRows = new Map($$("tr[id]", nextBody).map((row) => [row.id, row]));
      const newIds = [...nextRows.keys()].filter((id) => !oldIds.has(id));
      newRowCount += newIds.length;

      // Keep the old rows in their order, each with its new content if it still exists.
      if (oldRows.length > 0) {
        const keptRows = oldRows.map((row) => nextRows.get(row.id) ?? row.cloneNode(true));
        nextBody.replaceChildren(...keptRows);
      }
    }
    return newRowCount;
  }

  // Updates the DOM node `old` to match `next`. Preserves typed text, checkbox states, expanded
  // sections, and the elements that this script has added.
  function morph(old, next) {
    if (old.nodeType !== next.nodeType || old.nodeName !== next.nodeName) {
      old.replaceWith(next);
      return;
    }

    if (old.nodeType !== Node.ELEMENT_NODE) {
      if (old.data !== next.data) {
        old.data = next.data;
      }
      return;
    }

    // Skip unchanged elements. Also skip the output of a run while it is being streamed. Once the
    // run has ended, the new page contains the final output, which replaces the streamed text.
    const isStreamed = old.dataset.own !== undefined && old.parentNode.dataset.follow;
    if (isStreamed || old.isEqualNode(next)) {
      return;
    }

    morphAttributes(old, next);
    if (old.nodeName === "TEXTAREA") {
      old.defaultValue = next.defaultValue;
    } else {
      morphChildren(old, next);
    }
  }

  // Gives `old` the attributes of `next`, but neither opens nor closes a section.
  function morphAttributes(old, next) {
    const keptNames = old.nodeName === "DETAILS" ? ["open"] : [];

    for (const { name } of [...old.attributes]) {
      if (!next.hasAttribute(name) && !keptNames.includes(name)) {
        old.removeAttribute(name);
      }
    }

    for (const { name, value } of next.attributes) {
      if (old.getAttribute(name) !== value && !keptNames.includes(name)) {
        old.setAttribute(name, value);
      }
    }
  }

  // Gives `old` the children of `next`, and reuses the old children that match.
  function morphChildren(old, next) {
    // Match rows and sections by id, so that they are reused even if their position has changed.
    const childrenWithId = [...old.children].filter(idOf);
    const childrenById = new Map(childrenWithId.map((child) => [idOf(child), child]));

    // All children before the cursor are up to date.
    let cursor = old.firstChild;
    for (const nextChild of [...next.childNodes]) {
      let oldChild;
      if (idOf(nextChild)) {
        oldChild = childrenById.get(idOf(nextChild));
        childrenById.delete(idOf(nextChild));
      } else if (cursor && !idOf(cursor) && cursor.nodeName === nextChild.nodeName) {
        oldChild = cursor;
      }

      if (!oldChild) {
        old.insertBefore(nextChild, cursor);
        continue;
      }

      // An element that is moved loses the focus. So remove the nodes before it instead. Those that
      // match a later child are inserted again.
      if (oldChild.parentNode === old) {
        removeSiblings(cursor, oldChild);
        cursor = oldChild.nextSibling;
      } else {
        old.insertBefore(oldChild, cursor);
      }
      morph(oldChild, nextChild);
    }

    // Remove the old children that nothing has matched.
    removeSiblings(cursor, null);
  }

  // Removes `first` and the nodes after it, up to `end`, which stays. `null` stands for the end of
  // their parent.
  function removeSiblings(first, end) {
    let node = first;
    while (node !== end) {
      const next = node.nextSibling;
      node.remove();
      node = next;
    }
  }

  function copyHeaderActions(nextPage) {
    const nextForms = $$("header form", nextPage);
    for (const [index, form] of $$("header form").entries()) {
      if (nextForms[index]) {
        form.setAttribute("action", nextForms[index].getAttribute("action"));
      }
    }
  }

  // Copies the new hidden fields, such as the request key, and the time zone into the header's
  // forms. `morph` is not applied to these forms.
  function copyHeaderFields(nextPage) {
    const nextFields = $$("header input[type=hidden]", nextPage);
    for (const [index, field] of $$("header input[type=hidden]").entries()) {
      if (nextFields[index]) {
        field.value = nextFields[index].value;
      }
    }

    const zone = $("#you summary", nextPage).textContent;
    if ($("#you summary").textContent !== zone) {
      $("#you input[name=tz]").value = zone;
      $("#you summary").textContent = zone;
    }
  }

  function showSelectAllBoxes() {
    for (const box of $$("[data-all]")) {
      box.hidden = false;
    }
  }

  // ---- live updates ----

  let isPaused = false;
  let isOffline = false;
  let isLoading = false;
  // Whether an update is due that the page has not shown yet.
  let isOutdated = false;
  // Whether the response to a form was shown after the current update had been requested.
  let isOvertaken = false;
  // The number of forms that wait for their response. No update starts meanwhile. It could take the
  // action's message, which is shown only once, and show it before the response resets the forms.
  let sentFormCount = 0;
  let retryTimer;
  // The sections that the user has expanded.
  const openedSections = new Set();

  // Whether live updates must wait, because the user has paused them or is interacting with the
  // page.
  function isBusy() {
    const fields = $$("main input:not([type=checkbox]):not([type=hidden]), main textarea");
    const boxes = $$("main input[type=checkbox]");
    const hasTyped = fields.some((field) => field.value !== field.defaultValue);
    const hasTicked = boxes.some((box) => box.checked !== box.defaultChecked);

    const selection = getSelection();
    const hasSelected = !selection.isCollapsed && $("main").contains(selection.anchorNode);

    const hasOpenSection = [...openedSections].some(({ isConnected, open }) => isConnected && open);
    const hasOpened = hasOpenSection || $("main :popover-open") !== null;

    const isInteracting = hasTyped || hasTicked || hasSelected || hasOpened;
    return isPaused || isInteracting;
  }

  // Shows whether updates are live, and catches up on an update that had to wait.
  function updateLiveState() {
    const mustWait = isBusy();

    liveIndicator.hidden = false;
    liveIndicator.classList.toggle("paused", isOffline || mustWait);
    if (isOffline) {
      liveIndicator.textContent = "offline";
    } else {
      liveIndicator.textContent = mustWait ? "updates paused" : "live";
    }

    if (!mustWait && isOutdated) {
      refresh();
    }
  }

  // Loads the page again, and shows it in place. An automatic update waits while the page is hidden
  // or the user is busy.
  async function refresh({ isAutomatic = true } = {}) {
    // Do not automatically refresh pages marked `data-still`, such as confirmations and the task
    // editor.
    if (isAutomatic && $("main [data-still]")) {
      return;
    }

    const isRequesting = isLoading || sentFormCount > 0;
    if (isRequesting || (isAutomatic && (document.hidden || isBusy()))) {
      isOutdated = true;
      return;
    }

    isLoading = true;
    isOutdated = false;
    isOvertaken = false;
    clearTimeout(retryTimer);

    try {
      const response = await fetch(location.href, { headers: { accept: "text/html" } });
      const html = await response.text();
      isOffline = false;

      if (response.redirected && !response.url.includes("/ui/")) {
        location.assign(response.url);
      } else if (isOvertaken || (isAutomatic && isBusy())) {
        isOutdated = true;
      } else {
        showPage(html, response.url, { isAutomatic });
      }
    } catch {
      isOffline = true;
      // Retry after a delay, because the event stream will not report this change again.
      retryTimer = setTimeout(() => refresh(), RETRY_MS);
    } finally {
      isLoading = false;
      updateLiveState();
    }
  }

  function onStreamState(state) {
    isOffline = state === "offline";
    if (!isOffline) {
      refresh();
    }
    updateLiveState();
  }

  // Gets the events from the worker that all tabs share.
  function listenThroughWorker() {
    const { port } = new SharedWorker(scriptUrl);
    port.onmessage = ({ data }) => onStreamState(data);

    const leave = () => {
      port.postMessage("left");
      // Reconnect on `pageshow`, because the back button can restore this page without reloading
      // it.
      addEventListener("pageshow", listenThroughWorker, { once: true });
    };
    addEventListener("pagehide", leave, { once: true });
  }

  // Gets the events from the page's own stream, which is open only while the page is visible.
  function listenDirectly() {
    let events;
    const connect = () => {
      events?.close();
      const url = `${document.body.dataset.up}events`;
      events = document.hidden ? null : listenTo(url, onStreamState);
    };

    document.addEventListener("visibilitychange", connect);
    connect();
  }

  // ---- streaming a run's output ----

  // The latest stream: its `output` element, and the `controller` that ends it.
  let stream;

  // Streams the output of the page's run while the page is visible, and otherwise ends the stream.
  async function followOutput() {
    const output = $("pre[data-follow]");
    const path = output?.dataset.follow;
    if (!path || document.hidden) {
      stream?.controller.abort();
      return;
    }

    const isFollowing = stream?.output === output && !stream.controller.signal.aborted;
    if (isFollowing) {
      return;
    }

    stream?.controller.abort();
    const controller = new AbortController();
    stream = { output, controller };

    // Mark the element so that `morph` skips it. From now on, only the output stream changes its
    // text.
    const code = $("code", output);
    code.dataset.own = "";

    // Continue where the displayed output ends, which may be within a line.
    const url = new URL(path, location);
    if (code.dataset.place) {
      url.searchParams.set("from", code.dataset.place);
    }
    if (/[^\n]$/.test(code.textContent)) {
      url.searchParams.set("within", 1);
    }

    try {
      const response = await fetch(url, { signal: controller.signal });
      await readLines(response, (line) => appendOutput(code, line));
    } catch {
      // Ignore the error: the run has moved to another worker, or the page was hidden. The next
      // page update reopens the stream.
    } finally {
      controller.abort();
    }
  }

  // Calls `onLine` for each complete line of a response, as soon as it arrives.
  async function readLines(response, onLine) {
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let partialLine = "";

    while (true) {
      const { value, done } = await reader.read();
      if (done) {
        return;
      }

      const lines = (partialLine + value).split("\n");
      partialLine = lines.pop();
      for (const line of lines) {
        onLine(line);
      }
    }
  }

  // Appends a line of the output stream to `code`, and removes old output beyond the limit.
  function appendOutput(code, line) {
    const [place, html] = JSON.parse(line);
    code.dataset.place = place;
    code.insertAdjacentHTML("beforeend", html);

    let surplus = code.textContent.length - OUTPUT_CHARACTERS_MAX;
    while (surplus > 0 && code.firstChild !== code.lastChild) {
      surplus -= code.firstChild.textContent.length;
      code.firstChild.remove();
    }
  }

  // ---- forms and clicks ----

  // Posts a form in the background, and shows the response in place.
  async function submitForm(event) {
    const form = event.target;
    const needsNavigation =
      form.method !== "post" || form.action.endsWith("/logout") || form.matches("[data-navigates]");
    if (needsNavigation) {
      return;
    }

    event.preventDefault();
    if (form.dataset.sent) {
      return;
    }
    form.dataset.sent = "1";
    sentFormCount += 1;

    const body = new URLSearchParams(new FormData(form, event.submitter));
    try {
      const response = await fetch(form.action, { method: "POST", body });
      const html = await response.text();
      showFormResponse(html, response.url);
    } catch {
      // No response arrived, so ask the user to try again. That is safe, because a form takes
      // effect only once, however often it is sent.
      liveIndicator.hidden = false;
      liveIndicator.textContent = "no answer, try again";
    } finally {
      delete form.dataset.sent;
      sentFormCount -= 1;
      updateLiveState();
    }
  }

  // Shows the page that a form has led to, and resets what the user had opened or entered.
  function showFormResponse(html, responseUrl) {
    openedSections.clear();
    $("main :popover-open")?.hidePopover();

    const oldUrl = location.href.split("#")[0];
    const url = responseUrl.split("#")[0];
    if (url !== oldUrl) {
      history.pushState(null, "", url);
    }

    isOvertaken = true;
    showPage(html, url, { isAutomatic: false });
    for (const form of $$("main form")) {
      form.reset();
    }
  }

  let previewTimer;

  // While the user types in the task editor, updates the preview of the task's next start times.
  function schedulePreview(event) {
    const { form } = event.target;
    if (!form || !$("#preview", form)) {
      return;
    }

    clearTimeout(previewTimer);
    const timer = setTimeout(async () => {
      const preview = await fetchPreview(form);
      const isLatest = timer === previewTimer;
      if (preview && isLatest) {
        morph($("#preview"), preview);
      }
    }, TYPING_MS);
    previewTimer = timer;
  }

  // Returns the preview element for the form's current values, or null if the request fails.
  async function fetchPreview(form) {
    const body = new URLSearchParams(new FormData(form));
    try {
      const response = await fetch(form.action, { method: "POST", body });
      const html = await response.text();
      return $("#preview", parsePage(html));
    } catch {
      return null;
    }
  }

  function onChange({ target }) {
    const isSelectAllBox = target.dataset.all !== undefined;
    if (isSelectAllBox) {
      for (const box of $$("input[name=item]", target.form)) {
        box.checked = target.checked;
      }
    }

    updateLiveState();
  }

  function onClick({ target }) {
    // The browser toggles a section after the click, so `open` is still the old state.
    const section = target.closest("main summary")?.parentElement;
    if (section?.open) {
      openedSections.delete(section);
    } else if (section) {
      openedSections.add(section);
    }

    if (target === liveIndicator) {
      isPaused = !isPaused;
    }
    if (target.id === "new-rows") {
      scrollTo(0, 0);
      refresh({ isAutomatic: false });
    }

    setTimeout(updateLiveState);
  }

  function onVisibilityChange() {
    if (!document.hidden) {
      refresh();
    }
    followOutput();
  }

  // ---- time zone ----

  // Switches to the browser's time zone on the first visit, and otherwise keeps the page's zone.
  function chooseZone() {
    const hasZoneCookie = () => document.cookie.includes("sched-zone=");
    const browserZone = Intl.DateTimeFormat().resolvedOptions().timeZone;

    const isFirstVisit = !hasZoneCookie() && !new URLSearchParams(location.search).has("tz");
    if (isFirstVisit && browserZone) {
      const attributes = `path=/; max-age=${ZONE_COOKIE_SECONDS}; samesite=lax`;
      document.cookie = `sched-zone=${encodeURIComponent(browserZone)}; ${attributes}`;
    }

    // On the first visit, update the page to the browser's time zone. Use `refresh`, because a full
    // reload would cancel the navigation if the user has just clicked a link.
    if (isFirstVisit && hasZoneCookie() && browserZone !== $("#you summary").textContent) {
      refresh({ isAutomatic: false });
    } else {
      rememberZone();
    }
  }

  // Adds the displayed time zone to the page's URL, so that anyone who gets the link sees the same
  // times.
  function rememberZone() {
    const zone = $("#you summary").textContent;
    const url = new URL(location.href);
    if (url.searchParams.get("tz") === zone) {
      return;
    }

    url.searchParams.set("tz", zone);
    history.replaceState(null, "", url);
  }

  // Fills a list of choices with all time zones, if the page has that list.
  function listZones(list) {
    if (!list) {
      return;
    }

    const zones = ["UTC", ...Intl.supportedValuesOf("timeZone")];
    list.replaceChildren(...zones.map((zone) => new Option(zone)));
  }

  // ---- start ----

  document.addEventListener("submit", submitForm);
  document.addEventListener("input", schedulePreview);
  document.addEventListener("input", updateLiveState);
  document.addEventListener("toggle", updateLiveState, { capture: true });
  document.addEventListener("selectionchange", updateLiveState);
  document.addEventListener("change", onChange);
  document.addEventListener("click", onClick);
  document.addEventListener("visibilitychange", onVisibilityChange);
  addEventListener("popstate", () => refresh({ isAutomatic: false }));
  $("#you").addEventListener("toggle", () => listZones($("#zones")), { once: true });

  listZones($("#choices-zone"));
  showSelectAllBoxes();
  chooseZone();

  if (window.SharedWorker) {
    listenThroughWorker();
  } else {
    listenDirectly();
  }
  followOutput();
  updateLiveState();
}
