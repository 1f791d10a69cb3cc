// Asks for the state every two seconds, and draws it. Users' text becomes text nodes, never markup.
const $ = (id) => document.getElementById(id);
const number = (n, digits = 0) => n?.toLocaleString("en", { maximumFractionDigits: digits }) ?? "–";
const rate = (n) => number(n, n < 10 ? 1 : 0);
const duration = (s) => (s == null ? "–" : s < 1 ? `${rate(s * 1000)} ms` : s < 120 ? `${rate(s)} s` : s < 7200 ? `${number(s / 60)} min` : `${number(s / 3600)} h`);
function bytes(n) {
  const power = Math.min(Math.floor(Math.log2(n || 1) / 10), 4);
  return n == null ? "–" : `${rate(n / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

function element(name, attributes, ...children) {
  const isSvg = ["svg", "path", "polyline"].includes(name);
  const node = isSvg ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  node.append(...children.flat(Infinity).filter(Boolean));
  return node;
}
const span = (kind, text) => element("span", { class: kind }, text);
const small = (text) => element("small", {}, text);
const note = (text) => element("p", { class: "note" }, text);
const link = (text, fields) => element("a", { href: `#${new URLSearchParams(fields)}` }, text);
const others = (count, listed) => count > listed.length && small(`and ${number(count - listed.length)} more`);
const flagged = (n, kind) => (n ? span(`tag ${kind}`, number(n)) : number(n));
const client = ({ label, token, lease, host, pid, since }) => element("div", { title: `lease ${lease}` }, label && `${label} · `, `token ${token}`,
  since != null && [small(`${host}, process ${pid}`), small(`asked at ${new Date(1000 * since).toLocaleString()}`)]);

// Whether roles may hide rows from the dashboard.
let isRestricted = false;

// Columns from the index `numbers` on are aligned to the right.
function table({ rows, more }, titles, numbers, cells) {
  if (!rows.length) return [note(isRestricted ? "None that you may read" : "None")];
  const row = (name, values) => element("tr", {}, values.map((it, n) => element(name, { class: n < numbers ? "" : "number" }, it)));
  const body = rows.map((it) => row("td", cells(it)));
  return [element("table", {}, row("th", titles), body), ...(more ? [note("There are more: filter by name.")] : [])];
}

function chart(history, title, field, format, remark) {
  const first = history[0].time, seconds = history.at(-1).time - first;
  const peak = Math.max(...history.map((it) => it[field] ?? 0)), runs = [[]];
  // A missing value is a gap, not a zero.
  for (const { time, [field]: value } of history) {
    if (value == null) runs.push([]);
    else runs.at(-1).push([(100 * (time - first)) / (seconds || 1), 40 - (38 * value) / (peak || 1)]);
  }
  const shapes = runs.filter((run) => run.length > 1).map((run) => [
    element("path", { d: `M${run[0][0]},40 ${run.join(" ")} V40` }), element("polyline", { points: run.join(" ") })]);
  return element("figure", {}, element("figcaption", {}, title), element("strong", {}, format(history.at(-1)[field])),
    element("svg", { viewBox: "0 0 100 40", preserveAspectRatio: "none", "aria-hidden": true }, shapes),
    small(remark || (peak ? `peak ${format(peak)} in ${duration(seconds)}` : "none so far")));
}

const views = {
  findings: ({ findings, available }) => findings.map((it) => element("article", { class: available ? "warn" : "bad" },
    element("strong", {}, it.member ? `${it.member}: ${it.fault}` : it.fault), element("p", {}, `${it.text}.`), element("code", {}, it.command))),
  charts: ({ history, quota, store }) => [
    chart(history, "Writes per second", "writes", rate), chart(history, "Reads per second", "reads", rate),
    chart(history, "Mean write latency", "latency", duration),
    chart(history, "Size of the store", "size", bytes, store && quota && `${rate((100 * store.size) / quota)} % of ${bytes(quota)}`)],
  members: ({ members, available }) => !members.length ? [note("No member has answered yet.")] :
    table({ rows: members }, ["Name", "Role", "Lag", "Term", "Connections", "Memory", "Free disk"], 3, (it) => [
      [it.name, small(it.address)], span(it.role === "leader" ? "tag leader" : "", it.role),
      it.lag == null ? span("tag bad", "no answer") : !available || !it.follows ? span("tag warn", "no leader") :
        it.lag ? `${number(it.lag)} behind` : span("good", "up to date"),
      number(it.term), number(it.connections), bytes(it.resident_bytes), bytes(it.disk_free)]),
  locks: ({ locks }) => table(locks, ["Name", "Holders", "Waiting"], 3, (it) => [
    [it.name, small(it.kind)],
    it.holding == null ? small("too many clients to tell") : [it.holders.map(client), others(it.holding, it.holders)],
    it.waiters.length ? [it.waiters.map(client), others(it.waiting, it.waiters)] : flagged(it.waiting, "warn")]),
  queues: ({ queues }) => table(queues, ["Name", "Backlog", "Consumers", "Failures", "Oldest due"], 1, (it) => [
    it.name, number(it.backlog), it.backlog && it.consumers === 0 ? span("tag warn", "none") : number(it.consumers), flagged(it.failures, "bad"),
    it.age === 0 ? "none" : duration(it.age)]),
  workers: ({ queues }) => table(queues.workers, ["Queue", "Worker", "Jobs", "Running"], 3, (it) => [
    it.queue,
    it.host == null ? [it.id, small("of an earlier release")] :
      [`${it.host}, process ${it.pid}`, small(`since ${new Date(1000 * it.since).toLocaleString()}`)],
    [it.jobs.map((job) => element("div", {}, job.task && `${job.task} · `, `try ${job.try} · `, span("note", job.id))), others(it.running, it.jobs)],
    number(it.running)]),
  services: ({ services }) => table(services, ["Name", "Addresses"], 2, (it) => [
    it.name, [it.addresses.map((address) => element("div", {}, address)), others(it.count, it.addresses)]]),
  keys({ keys }) {
    // The prefix is hexadecimal, and 2f is a slash.
    const parts = keys.prefix.match(/(..)*?2f/g) ?? [];
    const path = keys.path.map((name, n) => [" › ", link(`${name}/`, { prefix: parts.slice(0, n + 1).join("") })]);
    return [element("nav", {}, link("All", {}), path),
      ...table(keys, ["Prefix or key", "Keys", "Revision"], 1, (it) => [
        it.prefix ? link(it.name, { prefix: it.prefix }) : it.name, it.revision ? "" : number(it.count), it.revision && number(it.revision)]),
      element("p", { class: "bar" }, keys.start && link("‹ First", { prefix: keys.prefix }), keys.next && link("Next ›", { prefix: keys.prefix, start: keys.next }))];
  },
};

function showHealth(kind, text) {
  Object.assign($("health"), { className: kind }, $("health").textContent !== text && { textContent: text });
  document.title = `${text} · ${$("cluster").textContent}`;
}

function showFailure(error) {
  showHealth("bad", "Not updating");
  $("summary").textContent = `Does "coterie dashboard" still run? ${error.name === "TimeoutError" ? "It does not answer." : error.message}`;
  for (const id of Object.keys(views)) $(id).classList.add("stale");
}

function draw(state) {
  const { store, findings } = state;
  isRestricted = state.restricted;
  $("cluster").textContent = state.cluster;
  if (!state.available) showHealth("bad", "Unavailable");
  else if (findings.length) showHealth("warn", `${findings.length} ${findings.length > 1 ? "findings" : "finding"}`);
  else showHealth("good", "Healthy");
  $("summary").textContent = store ? `keys ${number(store.keys)} · leases ${number(store.leases)} · revision ${number(store.revision)}` : "";
  $("trouble").textContent = state.trouble ? `Not up to date: ${state.trouble}.` : "";
  for (const [id, view] of Object.entries(views)) {
    const isKnown = id === "charts" || (id === "workers" ? "queues" : id) in state;
    $(id).classList.toggle("stale", !isKnown);
    const nodes = isKnown ? view(state) : [], present = $(id).childNodes;
    // Unchanged elements stay, so the selection and the focus are kept.
    if (isKnown && nodes.length !== present.length) $(id).replaceChildren(...nodes);
    else nodes.forEach((node, n) => node.isEqualNode(present[n]) || present[n].replaceWith(node));
  }
}

let timer, isAsking = false;
const query = () => new URLSearchParams([...new URLSearchParams(location.hash.slice(1)), ["search", $("search").value]]).toString();
async function update() {
  if (isAsking) return;
  clearTimeout(timer);
  isAsking = true;
  const asked = query();
  let isAnswered = false;
  // The state may take long, because the server waits for members. A file shows whether the server itself answers.
  const probe = setInterval(() => fetch("page.css", { signal: AbortSignal.timeout(1500) })
    .catch((error) => isAnswered || showFailure(error)), 1000);
  const doubt = setTimeout(() => $("health").className === "good" && showHealth("warn", "Waiting for the cluster"), 2600);
  try {
    const response = await fetch(`state?${asked}`, { signal: AbortSignal.timeout(60000) });
    if (!response.ok) throw new Error(await response.text());
    draw(await response.json());
  } catch (error) {
    showFailure(error);
  }
  clearInterval(probe);
  clearTimeout(doubt);
  isAnswered = true;
  isAsking = false;
  timer = setTimeout(update, asked === query() ? 2000 : 0);
}
addEventListener("hashchange", () => { $("keys").scrollTop = 0; update(); });
document.addEventListener("visibilitychange", update);
$("search").addEventListener("input", update);
update();
