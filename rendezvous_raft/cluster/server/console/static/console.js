// Polls the node that served this page, and draws its answers. That node asks all others.
//
// Clients choose the names of services, regions and tags. They only ever become text nodes: the
// Content-Security-Policy forbids every way to turn a string into HTML.

const POLL_MS = 1000;
const TIMEOUT_MS = 6000;
const LAG_WARN_S = 5;
const COLUMNS_MAX = 16;

const $ = (id) => document.getElementById(id);

// Drawing

/** Returns an element. `name` is a tag with classes, such as "p.note". */
function el(name, ...parts) {
  const [tag, ...classes] = name.split(".");
  const element = document.createElement(tag);
  if (classes.length) element.className = classes.join(" ");
  for (const part of parts.flat(2)) {
    if (part instanceof Node || typeof part === "string") element.append(part);
    else if (part) for (const key in part) element.setAttribute(key, part[key]);
  }
  return element;
}

/** Changes only what differs, so that focus, selection and scrolling survive a poll. */
function patch(parent, wanted) {
  wanted.forEach((next, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(next);
    else if (old.nodeName !== next.nodeName) old.replaceWith(next);
    else if (old instanceof Text) {
      if (old.data !== next.data) old.data = next.data;
    } else {
      for (const key of new Set([...old.getAttributeNames(), ...next.getAttributeNames()])) {
        const value = next.getAttribute(key);
        if (value === old.getAttribute(key)) continue;
        if (key === "style") old.style.cssText = next.style.cssText;
        else if (value === null) old.removeAttribute(key);
        else old.setAttribute(key, value);
      }
      patch(old, [...next.childNodes]);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

/** Draws a part of the page. The focus follows its link, or goes to one nearby or the heading. */
function draw(id, ...parts) {
  const old = $(id).querySelector("a:focus");
  const { text, parentNode: parent } = old ?? {};
  patch($(id), [...el("div", ...parts).childNodes]);
  if (!old || (old.isConnected && old.text === text)) return;
  const links = [...$(id).querySelectorAll("a")];
  const near = links.includes(old) ? old : links.find((a) => a.parentNode === parent);
  (links.find((a) => a.text === text) ?? near ?? $(`${id}-title`)).focus({ preventScroll: true });
}

// A right-to-left name must not reorder its neighbours, and odd spaces must show.
const named = (text) =>
  el("bdi", text.replace(/^ +| +$| {2,}|[^\S ]/g, (s) => "␣".repeat(s.length)));
const count = (n, one, many = `${one}s`) => `${n.toLocaleString("en")} ${n === 1 ? one : many}`;
const clock = (date) => `${date.toISOString().slice(11, 19)} UTC`;
const locked = (id) => draw(id, el("p", "Not shown without the role viewer."));
const unsure = (id, ...parts) => draw(id, el("p.tile.unknown", ...parts));
const MARKS = { bad: "✕ ", warn: "▲ " };

function table(label, kind, names, rows) {
  const head = el("thead", el("tr", names.map((name) => el("th", { scope: "col" }, name))));
  const group = { tabindex: 0, role: "group", "aria-label": label };
  return el("div.scroll", group, el(`table.${kind}`, head, el("tbody", rows)));
}

const duration = (seconds) => durationWords(seconds).replaceAll(" ", "\u00a0");

function durationWords(seconds) {
  if (seconds < 1) return `${Math.max(0, Math.round(seconds * 1000))} ms`;
  if (seconds < 60) return `${seconds.toFixed(1)} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return `${minutes} min ${Math.floor(seconds % 60)} s`;
  const hours = Math.floor(minutes / 60);
  if (hours < 48) return `${hours} h ${minutes % 60} min`;
  return `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

// The URL's fragment holds the request, the filter and the page.
const chosen = () => new URLSearchParams(location.hash.slice(1));

function changed(choices) {
  const all = Object.entries({ ...Object.fromEntries(chosen()), ...choices });
  return `#${new URLSearchParams(all.filter(([, value]) => value))}`;
}

const link = (text, choices) => el("a", { href: changed(choices) }, text);
const requestLink = (request, text = el("code", request), from = 0) =>
  link(text, { request, from });

// Members

const isSharded = (view) => view.shards.length > 1;
const allMembers = (view) => view.shards.flatMap((shard) => shard.members);

const memberTile = ({ level, name, state, lines }) =>
  el(
    `li.tile.${level}`,
    el("div.name", el("b", name), el("b", state)),
    lines.map((text) => el("small", text)),
  );

function shardTiles(shard, view) {
  const regions = [...new Set(shard.members.map((member) => member.region))];
  const tiles = (region) =>
    shard.members.filter((one) => one.region === region).map(memberTile);
  const state = shard.health === "down" ? el("span.alarm", "✕ DOWN") : shard.state;
  return [
    isSharded(view) && el("p.shard", el("b", `Shard ${shard.name}`), " · ", state),
    el("div.regions", regions.map((r) => el("div", el("h3", named(r)), el("ul", tiles(r))))),
  ];
}

function drawMembers(view) {
  draw(
    "members",
    view.shards.map((shard) => el("div", shardTiles(shard, view))),
    view.warnings.map((text) => el("div", el("p.tile.warn", `▲ ${text}`))),
    el(
      "p.note",
      allMembers(view).some((member) => member.health === "down") &&
        `DOWN means that ${view.name} cannot reach the member, or gets no answer. `,
      view.durability === "memory" && "This node keeps its state in memory only.",
    ),
  );
}

// Services

function placeTile(place) {
  if (!place) return el("small", "–");
  const lag = place.lag_s ? duration(place.lag_s) : place.no_lag;
  return el(
    `div.tile.${place.level}`,
    el("b", MARKS[place.level], place.request_id ? requestLink(place.request_id, lag) : lag),
    el("small", place.watchers),
  );
}

function drawServices(view) {
  if (!view.places.length) {
    const none = "No monitor has subscribed, and no monitored branch is open.";
    return draw("services", el("p", view.is_lag_complete ? none : "Unknown: a shard is down."));
  }
  const lagsFirst = [...view.places.filter((p) => MARKS[p.level]), ...view.places];
  const rows = new Map(lagsFirst.map((place) => [place.service, new Map()]));
  for (const place of view.places) rows.get(place.service).set(place.region, place);
  const ofMembers = allMembers(view).map((one) => one.region);
  const used = new Set(lagsFirst.map((p) => p.region));
  const shown = [...used].slice(0, COLUMNS_MAX).sort();
  const regions = [...new Set([...ofMembers.filter((r) => shown.includes(r)), ...shown])];
  const heading = (region) => named(region || "any region");
  const row = ([service, places]) =>
    el(
      "tr",
      el("th", { scope: "row" }, named(service)),
      regions.map((r) => el("td", el("small.region", heading(r)), placeTile(places.get(r)))),
    );
  draw(
    "services",
    table("Services", "matrix", ["service", ...regions.map(heading)], [...rows].map(row)),
    el(
      "p.note",
      `Age of the oldest open branch${isSharded(view) ? " in any shard" : ""}.`,
      !view.is_lag_complete && el("b", " The lag in a shard that is not ready is unknown."),
      (view.has_more_places || used.size > COLUMNS_MAX) &&
        el("b", " More services or regions exist than fit here."),
    ),
  );
}

// Waits

function scopeText(scope) {
  return [
    named(scope.services.join(", ") || "all services"),
    scope.wait_dependencies && " and their dependants",
    " in ",
    named(scope.region || "any region"),
    scope.tag && el("small", "tag ", named(scope.tag)),
    scope.zone !== null && el("small", "zone ", named(scope.zone || "(root)")),
    scope.waiter_service && el("small", "waiter ", named(scope.waiter_service)),
  ];
}

const placeName = (branch, part) =>
  part.region || (branch.kind === "global" ? "everywhere" : "no region");

/** Says who will close a branch in a region, and what to do if nobody does. */
const closer = (part) => el(part.is_alarm ? "span.alarm" : "span", part.closer);
const advice = (part) => part.advice && el("small", part.advice, " ", command(part.command));
// Lines break only between the words of a command, and not after an option.
const command = (text) =>
  el("code.command", text.split(/(?<! -[\w-]+)( )/).map((w) => (w === " " ? w : el("span", w))));

function reasons({ first, holders = [], now_ms: now, has_more_regions: more }, most = 3) {
  const { held_by: held, missing_branches: missing } = first;
  const lines = held.slice(0, most).flatMap((id) => {
    const branch = holders.find((one) => one.branch_id === id);
    return branch?.regions.map((part) => [
      el("code", id), " of ", named(branch.service), " is open ",
      part.region && "in ", named(placeName(branch, part)),
      ` for ${duration((now - branch.registered_at_ms) / 1000)} · `,
      closer(part),
      advice(part),
    ]) ?? [["blocked by ", el("code", id)]];
  });
  if (more) lines.push("and more regions");
  if (first.held_by_more || held.length > most) lines.push("and more branches");
  for (const id of missing.slice(0, most)) {
    lines.push([el("code", id), " is required, but not registered yet"]);
  }
  if (missing.length > most) lines.push(`and ${missing.length - most} more required`);
  if (first.awaits_registration) lines.push("the request has not used its service, region or tag");
  if (!lines.length) lines.push("it gives way to other waits once they renew their leases");
  return el("ul", lines.map((line) => el("li", line)));
}

function drawWaits(view) {
  if (!view.waits) return locked("waits");
  const { total, oldest, none, note } = view.waits;
  const row = (wait) =>
    el(
      "tr",
      el(
        "td",
        el("b", duration(wait.first.blocked_for_s)),
        el("small", wait.count > 1 && `${count(wait.count, "wait")} `, `at ${wait.first.node}`),
        isSharded(view) && el("small", `shard ${wait.shard}`),
      ),
      el("td", requestLink(wait.request_id)),
      el("td", scopeText(wait.first.scope)),
      el("td", reasons(wait)),
    );
  const hidden = total - oldest.reduce((sum, wait) => sum + wait.count, 0);
  draw(
    "waits",
    oldest.length
      ? table("Waits", "list", ["blocked for", "request", "waits for", "why"], oldest.map(row))
      : el("p", none),
    el("p.note", el("b", hidden > 0 && `${count(hidden, "more wait")} not shown. `, note)),
  );
}

// Recent requests

function requestRow(one) {
  const { request_id: id, branches_open: open, age_ms: ms } = one;
  const level = open ? (ms < 1000 * LAG_WARN_S ? "young" : "warn") : "plain";
  const branches = `${open ? `${open} of ` : ""}${count(one.branches, "branch", "branches")}`;
  const state = [el(`span.tile.${level}`, open ? "open" : "settled"), ` ${branches}`];
  return el(
    "tr",
    { "aria-current": id === chosen().get("request") },
    el("td", requestLink(id)),
    el("td", one.services.map((name, index) => [index > 0 && ", ", named(name)])),
    el("td", one.is_old ? el("span.tile.unknown", "? not updated") : state),
    el("td", `${duration(ms / 1000)} ago`, isSharded(last) && ` · shard ${one.shard}`),
  );
}

function whyEmpty(page, { service, state, page_token: token }) {
  const similar = page.nearest_service;
  if (page.is_service_unknown) {
    const hint = similar && [" Did you mean ", link(named(similar), { service: similar }), "?"];
    return ["No request or monitor uses the service ", el("b", named(service)), ".", hint];
  }
  if (page.next_page_token || token) return "No request on this page.";
  if (Object.keys(page.problems).length) return "No request was found.";
  if (service || state) return "No request matches the filter.";
  return "The cluster has no request. Most web requests are protected without it.";
}

let listed = {};

async function drawRequests(view) {
  if (!view.waits) return locked("requests");
  const { hash } = location;
  const { service = "", state = "", page: token = "" } = Object.fromEntries(chosen());
  const query = { service, state, page_token: token };
  const path = `requests?${new URLSearchParams(query)}`;
  const old = listed.path === path && listed;
  const { status, body: page } = isPaused && old ? old.answer : await ask(path);
  if (hash !== location.hash) return;
  // New requests would push away the link that somebody is about to follow. So the rows stay.
  const ids = (rows) => rows.map((one) => one.request_id).join(" ");
  let rows = page.requests ?? [];
  const isHeld = old && status === 200 && isAiming() && ids(rows) !== ids(old.rows);
  const again = (one) => rows.find((r) => r.request_id === one.request_id);
  if (isHeld) rows = old.rows.map((one) => again(one) ?? { ...one, is_old: true });
  listed = { path, rows, answer: { status, body: page } };
  draw("held", isHeld && "▲ The list is held while you point at it.");
  const newest = link("Newest", { page: "" });
  if (status !== 200) return unsure("requests", page.message, token && [" ", newest]);
  const names = ["request", "services", "state", "registered"];
  draw(
    "requests",
    rows.length
      ? table("Requests", "list.requests", names, rows.map(requestRow))
      : el("p", whyEmpty(page, query)),
    Object.entries(page.problems).map(([shard, why]) =>
      el("p.note", el("b", `Requests of the shard ${shard} may be missing`), ` (${why}).`),
    ),
    el(
      "p.note",
      token && [newest, " "],
      page.next_page_token && link("Older", { page: page.next_page_token }),
    ),
  );
  const services = [...view.places.map((p) => p.service), ...rows.map((r) => r.services)];
  draw("known", [...new Set(services.flat())].sort().map((value) => el("option", { value })));
}

const isAiming = () => $("requests").querySelector("td a:focus-visible") ||
  (matchMedia("(hover: hover)").matches && $("requests").querySelector("td a:hover"));

function showFilter() {
  for (const name of ["service", "state"]) $(name).value = chosen().get(name) ?? "";
}

// One request

const ENDINGS = {
  withdrawn: ["withdrawn", "By its writer or by hand. No monitor has confirmed the write."],
  by_hand: ["closed by hand", "No monitor has confirmed the write."],
  unconfirmed: ["ended", "Perhaps by hand, and not by a monitor."],
};

function drawTimeline(request, view) {
  const { branches, request_id: id, answered_at_ms: now } = request;
  const endOf = (part) => part.closed_at_ms ?? now;
  const times = branches.flatMap((b) => [b.registered_at_ms, ...b.regions.map(endOf)]);
  const start = Math.min(request.registered_at_ms, ...times);
  const span = Math.max(1, Math.max(...times) - start);
  const lane = (branch, part) => {
    const isOpen = part.status === "open";
    const ms = Math.max(0, endOf(part) - branch.registered_at_ms);
    const [verb, meaning] = ENDINGS[part.ending] ?? ["closed"];
    // Only the close of a monitor shows that the data has arrived.
    const bar = el(`i.${isOpen ? "open" : branch.monitored && !meaning ? "seen" : "unseen"}`);
    bar.style.marginLeft = `${(100 * (branch.registered_at_ms - start)) / span}%`;
    bar.style.width = `${(100 * ms) / span}%`;
    const text = `${isOpen ? "open for" : `${verb} after`} ${duration(ms / 1000)}`;
    return el(
      "div.lane",
      named(placeName(branch, part)),
      el("div.track", bar),
      el(isOpen || meaning ? "b" : "span", text),
      meaning && el("small.why", meaning),
      isOpen && el("div.why", closer(part), advice(part)),
    );
  };
  const row = (branch) =>
    el(
      "li.branch",
      el(
        "div",
        el("b", named(branch.service)),
        el(
          "small",
          el("code", branch.branch_id),
          branch.tag && [" · tag ", named(branch.tag)],
          branch.zone && [" · zone ", named(branch.zone)],
          branch.parent_branch_id && [" · parent ", el("code", branch.parent_branch_id)],
          !branch.monitored && " · unmonitored",
          branch.ended_by?.length > 0 && [" · ended by ", named(branch.ended_by.join(", "))],
        ),
      ),
      el("div", branch.regions.map((part) => lane(branch, part))),
    );
  const waiter = (one) =>
    el(
      "li.branch",
      el(
        "div",
        el("b", `wait at ${one.node}`),
        one.blocked_for_s !== null && el("small", `blocked for ${duration(one.blocked_for_s)}`),
      ),
      el("div", scopeText(one.scope), el("small", reasons({ first: one }, 10))),
    );
  const ticks = [0, 0.5, 1].map((part) => el("span", part ? duration((part * span) / 1000) : "0"));
  const began = new Date(request.registered_at_ms);
  draw(
    "request",
    el(
      "p",
      requestLink(id),
      ` · ${request.branches_open} of ${count(request.branches_total, "branch", "branches")} open`,
      ` · registered ${began.toISOString().slice(0, 10)} ${clock(began)}`,
      request.waiters.length > 0 && ` · ${count(request.waiters.length, "blocked wait")}`,
      isSharded(view) && ` · shard ${request.shard}`,
    ),
    request.caveat && el("p.tile.bad", request.caveat),
    branches.length > 0 &&
      el("div.axis", el("div"), el("div.lane", el("div"), el("div.ticks", ticks))),
    el("ul", branches.map(row), request.waiters.map(waiter)),
    el(
      "p.note",
      el("b", request.waits_note, " "),
      "To share this request, copy the address of the page. ",
      branches[0]?.position > 0 && [requestLink(id, "First branches"), " "],
      request.next_position !== null && requestLink(id, "Next branches", request.next_position),
    ),
  );
}

async function drawRequest(view) {
  const id = chosen().get("request");
  if (!view.waits) return locked("request");
  if (!id) return draw("request", el("p", "Follow a link above, or enter the id of a request."));
  const { hash } = location;
  const query = new URLSearchParams({ id, page_token: chosen().get("from") ?? "" });
  const { status, body } = await ask(`request?${query}`);
  if (hash !== location.hash) return;
  if (status === 200) drawTimeline(body, view);
  else unsure("request", el("code", id), `: ${body.message}`);
}

// The whole page

let banner = { level: "unknown", texts: [] };

function drawSummary(level, ...texts) {
  draw("summary", el(`p.notice.${level}`, texts.flat().join(" · ")));
  document.title = `${MARKS[level] ?? ""}${last ? `${last.name} · ` : ""}Rendezvous`;
}

/** Marks the page as old. A known problem stays in the banner, but good news does not. */
function drawStale(...why) {
  document.body.classList.add("stale");
  const [level, texts] = MARKS[banner.level] ? [banner.level, banner.texts] : ["unknown", []];
  const since = last ? `what you see is from ${clock(last.at)}` : [];
  drawSummary(level, isPaused ? "Paused" : why, texts, since);
}

/** Returns status and JSON of an answer. Throws if the node itself has not answered. */
async function ask(path) {
  const response = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const body = await response.json().catch(() => null);
  if (!(response.ok ? body : body?.code)) throw new Error(`HTTP status ${response.status}`);
  return { status: response.status, body };
}

let last = null;
let isPaused = false;
// After a refusal, the page asks for less, and then stops. The node logs every refused call.
const sources = ["overview", "cluster"];

async function refresh() {
  const { status, body: view } = await ask(sources[0]);
  if (isPaused) return;
  if (status === 403) {
    sources.shift();
    $("access").hidden = false;
    draw("refusal", `The node says: ${view.message}`);
    if (sources.length) return refresh();
    document.querySelector("main").hidden = true;
    last = null;
    return drawSummary("unknown", "This node shows you nothing");
  }
  if (status !== 200) throw new Error(view.message);
  last = { ...view, at: new Date() };
  draw("node", `${view.cluster_id} · node `, el("b", view.name), " in ", named(view.region));
  draw("updated", `${view.version} · ${clock(last.at)}`);
  drawMembers(view);
  drawServices(view);
  drawWaits(view);
  banner = view.banner;
  drawSummary(banner.level, banner.texts);
  document.body.classList.remove("stale");
  await showBoth();
}

let mustReveal = chosen().has("request");

function reveal() {
  mustReveal = false;
  $("request").parentNode.scrollIntoView();
}

/** Scrolls to a new request only when the list above it has its height. */
async function showBoth() {
  const { hash } = location;
  const failure = (id) => (error) => unsure(id, `No answer about the ${id}: ${error.message}`);
  await Promise.all([
    drawRequest(last).catch(failure("request")),
    drawRequests(last).catch(failure("requests")),
  ]);
  if (mustReveal && hash === location.hash) reveal();
}

async function poll() {
  if (!isPaused && !document.hidden) {
    try {
      await refresh();
    } catch (error) {
      const text = `${last?.name ?? "The node"} does not answer (${error.message})`;
      banner = { level: "bad", texts: [text] };
      drawStale();
    }
  }
  if (sources.length) setTimeout(poll, POLL_MS);
}

$("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  draw("pause", isPaused ? "Resume" : "Pause");
  if (sources.length) drawStale("Updating");
});
$("find").addEventListener("submit", (event) => {
  event.preventDefault();
  location.hash = changed({ request: $("request-id").value.trim(), from: 0 });
  reveal();
});
for (const type of ["submit", "change"]) {
  $("filter").addEventListener(type, (event) => {
    event.preventDefault();
    const choices = { service: $("service").value, state: $("state").value, page: "" };
    const apply = () => (location.hash = changed(choices));
    // A press on a link also ends the typing. The link must stay as it is until the click.
    if (type === "submit" || !document.querySelector("a:active, button:active")) apply();
    else addEventListener("mouseup", () => setTimeout(apply), { once: true });
  });
}
addEventListener("click", ({ target }) => {
  if (target.closest("a")?.hash === location.hash) reveal();
});
addEventListener("hashchange", ({ oldURL, newURL }) => {
  const [before, now] = [oldURL, newURL].map((u) => new URLSearchParams(new URL(u).hash.slice(1)));
  const differs = (name) => before.get(name) !== now.get(name);
  if (differs("request")) $("request-title").focus();
  mustReveal ||= now.has("request") && (differs("request") || differs("from"));
  if (differs("page")) $("requests").querySelector(".scroll")?.scrollTo(0, 0);
  showFilter();
  if (last) for (const show of [drawServices, drawWaits, showBoth]) show(last);
});
document.addEventListener("visibilitychange", () => {
  if (document.hidden && sources.length) drawStale("Updating");
});
// The sticky banner must not cover the focus, or what the page scrolls to.
new ResizeObserver(() => {
  document.documentElement.style.setProperty("--banner", `${$("summary").offsetHeight}px`);
}).observe($("summary"));
showFilter();
poll();
