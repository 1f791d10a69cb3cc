// Draws the recording that recording.py encodes. Text reaches the page only as text nodes and attribute values.
// Comments stand on their own lines, because player.py removes such lines. It also defines STYLE.

// Okabe and Ito's palette, which color-blind readers can tell apart.
const COLORS = ["#8d99a6", "#56b4e9", "#e69f00", "#009e73", "#cc79a7", "#0072b2", "#d55e00", "#c9bd2b"];
const LEADING_ROLES = /^(leader|primary|coordinator|proposer)$/i;
const LOG_SHOWN = 10;
const WIDTH = 360;
const HEIGHT = 340;

const colorOf = (number) => (number ? COLORS[1 + ((number - 1) % (COLORS.length - 1))] : COLORS[0]);
const endOfLog = ({ first, log }) => first + (log?.length ?? 0);
const clamp = (value, low, high) => Math.max(low, Math.min(high, value));
// Whether a key is a notebook's or the browser's shortcut, such as Shift+Enter or Ctrl+S.
const isForNotebook = (event) => event.ctrlKey || event.metaKey || event.altKey || (event.shiftKey && event.key === "Enter");

// Whether a member's value differs from another's, and is not that of most members. A member without one has undefined.
function differs(values, member) {
  const known = values.filter((value) => value !== undefined);
  return values[member] !== undefined && 2 * known.filter((value) => value === values[member]).length <= known.length;
}
const factAt = ({ facts }, label) => facts.findIndex(([other]) => other === label);
const entryAt = ({ entries, first }, index) => entries[index - first];
const marks = (isChanged, isDifferent) => `${isChanged ? "changed" : ""} ${isDifferent ? "differs" : ""}`;

// Attributes that begin with "on" are listeners. Strings among the children become text nodes.
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value);
  }
  element.append(...children);
  return element;
}
const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const button = (text, title, onclick) => html("button", { type: "button", title, onclick }, text);

async function decode(data) {
  const bytes = Uint8Array.from(atob(data), (char) => char.charCodeAt(0));
  return new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate"))).json();
}

// The steps of a recording, each with the complete state. A position counts steps, and may lie between two.
class Timeline {
  constructor(recording, showsHeartbeats) {
    const { events } = recording;
    const isHidden = (index) => !showsHeartbeats && events[index]?.importance === "routine";
    const stepOfEvent = [];
    let state = { states: [], cuts: [], faults: [] };
    this.steps = [];
    // For each member, the times at which its timer was set and will expire. Hidden heartbeats reset timers, too.
    this.timers = recording.members.map(() => []);
    events.forEach((event, index) => {
      state = {
        states: Object.assign([...state.states], event.states),
        cuts: event.cuts ?? state.cuts,
        faults: event.faults ?? state.faults,
      };
      const isShown = index === 0 || !isHidden(index);
      if (isShown) this.steps.push({ ...event, ...state });
      const step = this.steps.length - 1;
      stepOfEvent.push(step);
      for (const [member, start, due] of event.timers) this.timers[member].push({ start, due });
    });
    this.last = this.steps.length - 1;
    this.messages = recording.messages
      .filter((message) => !isHidden(message.arrives ?? message.leaves))
      .map((message) => ({
        ...message,
        leaves: stepOfEvent[message.leaves] ?? -1,
        arrives: stepOfEvent[message.arrives] ?? this.last + 2,
      }));
  }

  timeAt(position) {
    const { at } = this.steps[Math.floor(position)];
    return at + (this.steps[Math.ceil(position)].at - at) * (position % 1);
  }

  stepAt(time) {
    return Math.max(0, this.steps.findLastIndex((step) => step.at <= time));
  }

  // Time is not to scale: a message takes microseconds, and a timeout a thousand times as long.
  secondsFor(index) {
    const step = this.steps[index];
    if (step.importance === "key") return 2;
    if (this.steps[index + 1].at - step.at > 0.02) return 1.2;
    return step.importance === "routine" || step.member === null ? 0.4 : 0.8;
  }
}

// The members in a circle, their links, and the messages in flight.
class Stage {
  constructor(names, act) {
    this.names = names;
    this.act = act;
    this.ruler = document.createElement("canvas").getContext("2d");
    const count = names.length;
    const orbit = count === 1 ? 0 : count > 8 ? 128 : 112;
    this.radius = count === 1 ? 30 : Math.min(23, orbit * Math.sin(Math.PI / count) * 0.72);
    const turn = count === 2 ? -Math.PI / 2 : 0;
    this.points = names.map((_, index) => {
      const angle = turn + (2 * Math.PI * index) / count;
      return { x: WIDTH / 2 + orbit * Math.sin(angle), y: HEIGHT / 2 - orbit * Math.cos(angle) };
    });
    this.links = names.flatMap((_, one) => names.slice(0, one).map((_, other) => this.link(names, other, one)));
    this.members = names.map((name, index) => this.member(name, index));
    this.moving = svg("g");
    const links = this.links.map((link) => link.element);
    this.height = Math.min(HEIGHT, Math.max(...this.points.map(({ y }) => y)) + this.radius + 40);
    const attributes = { class: "stage", viewBox: `0 0 ${WIDTH} ${this.height}`, role: "group", "aria-label": "Members and messages" };
    this.element = svg("svg", attributes, ...links, ...this.members, this.moving);
  }

  // In a live player, makes an element act when it is clicked or gets the Enter key.
  control(element, label, action) {
    if (!this.act) return element;
    // Messages are drawn anew for each frame, so a press and its release never hit the same element.
    const onpointerdown = (event) => event.button === 0 && this.act(action());
    const onkeydown = (event) => event.key === "Enter" && !isForNotebook(event) && this.act(action());
    return fill(element, { tabindex: 0, role: "button", "aria-label": label, onpointerdown, onkeydown }, []);
  }

  link(names, one, other) {
    const d = `M${this.along(one, other, 0, 0, 0)}L${this.along(one, other, 1, 0, 0)}`;
    const element = svg("g", { class: "link" }, svg("path", { class: "wire", d }), svg("path", { class: "target", d }));
    const action = () => ({ verb: element.classList.contains("cut") ? "heal" : "cut", member: one, other });
    this.control(element, `Cut or heal the link between ${names[one]} and ${names[other]}`, action);
    return { one, other, element };
  }

  member(name, index) {
    const { x, y } = this.points[index];
    const size = Math.min(13, this.radius * 0.85);
    const element = svg(
      "g",
      { class: "member", transform: `translate(${x} ${y})` },
      svg("title", {}, name),
      svg("circle", { class: "halo", r: this.radius + 5 }),
      svg("circle", { class: "disc", r: this.radius }),
      svg("circle", { class: "target", r: this.radius - 8 }),
      svg("text", { style: `font-size:${size}px` }, this.shortened(name, (2 * this.radius - 3) * (11 / size))),
    );
    const action = () => ({ verb: element.classList.contains("down") ? "restart" : "crash", member: index });
    return this.control(element, `Crash or restart ${name}`, action);
  }

  // A point on the way from the edge of one member to the edge of another, `aside` to the right of the link.
  along(from, to, fraction, aside, margin) {
    const start = this.points[from];
    const dx = this.points[to].x - start.x;
    const dy = this.points[to].y - start.y;
    const length = Math.hypot(dx, dy) || 1;
    const gap = Math.min(this.radius + margin, length / 2);
    const way = gap + (length - 2 * gap) * fraction;
    return [start.x + (dx * way - dy * aside) / length, start.y + (dy * way + dx * aside) / length];
  }

  widthOf(text) {
    this.ruler.font = "600 11px system-ui, sans-serif";
    return this.ruler.measureText(text).width;
  }

  shortened(text, width) {
    const chars = [...text];
    if (this.widthOf(text) <= width) return text;
    // Names often differ only in the number at their end.
    const ending = `…${text.match(/-(\d{1,2})$/)?.[1] ?? ""}`;
    while (chars.length > 1 && this.widthOf(chars.join("") + ending) > width) chars.pop();
    return chars.join("") + ending;
  }

  show(step) {
    this.members.forEach((element, index) => {
      const { role, status, color } = step.states[index];
      const kind = status === "down" ? "" : LEADING_ROLES.test(role) ? "leads" : /candidate/i.test(role) ? "candidate" : "";
      element.setAttribute("class", `member ${status} ${kind} ${step.member === index ? "active" : ""}`);
      element.style.setProperty("--color", colorOf(color));
    });
    const cuts = new Set(step.cuts.map(String));
    for (const { one, other, element } of this.links) {
      const isCut = cuts.has(`${one},${other}`) || cuts.has(`${other},${one}`);
      element.classList.toggle("cut", isCut);
      // In a large group, the intact links would hide the messages.
      element.style.display = isCut || this.act || this.members.length <= 9 ? "" : "none";
    }
    this.captions = step.states.map(({ role, status, facts }) => {
      // In a large group, only the members that stand out have room for a caption.
      if (step.states.length > 10 && status === "up" && !LEADING_ROLES.test(role)) return [];
      const lines = [status === "up" ? role : status, status === "down" ? "" : (facts[0] ?? []).join(" ")];
      return lines.filter(Boolean).map((line) => this.shortened(line, 104));
    });
  }

  move(timeline, position) {
    const step = timeline.steps[Math.floor(position)];
    const reach = this.radius + 3;
    this.taken = this.points.map(({ x, y }) => ({ x, y, width: 2 * reach, height: 2 * reach }));
    const time = timeline.timeAt(position);
    const parts = timeline.timers.flatMap((timers, member) => this.timer(member, timers, time));
    parts.push(...this.captions.flatMap((lines, index) => this.caption(lines, index)));
    // A message stays for a moment after its arrival. The earliest arrivals get their labels first.
    const flying = timeline.messages.filter(({ leaves, arrives }) => leaves <= position && position < arrives + 0.3);
    const placed = flying.slice(0, 200).map((message) => this.message(message, position, step));
    parts.push(...placed.map(({ element }) => element));
    parts.push(...placed.slice(0, 24).flatMap((message) => this.messageLabel(message)));
    this.moving.replaceChildren(...parts);
  }

  timer(member, timers, time) {
    const { start, due } = timers.findLast((timer) => timer.start <= time) ?? {};
    if (!(due > time)) return [];
    const { x, y } = this.points[member];
    const left = (due - time) / (due - start);
    const transform = `translate(${x} ${y}) rotate(-90)`;
    return svg("circle", { class: "timer", r: this.radius + 5, pathLength: 1, "stroke-dasharray": `${left} 1`, transform });
  }

  caption(lines, index) {
    const { x, y } = this.points[index];
    const distance = this.radius + 7 + 7 * lines.length;
    const outward = y < HEIGHT / 2 - 1 ? -distance : distance;
    const side = Math.sign(Math.round(x - WIDTH / 2));
    return this.label(lines, [[x + 12 * side, y + outward], [x + 34 * side, y + outward]], true);
  }

  message(message, position, step) {
    const { from, to, leaves, arrives, lost } = message;
    const progress = Math.min(1, (position - leaves) / Math.max(arrives - leaves, 1));
    const [x, y] = this.along(from, to, lost ? progress / 2 : progress, 6, 11);
    const angle = (Math.atan2(this.points[to].y - this.points[from].y, this.points[to].x - this.points[from].x) * 180) / Math.PI;
    const isLost = lost && progress === 1;
    const shape = isLost ? { class: "cross", d: "M-6-6L6 6M-6 6L6-6" } : { class: "arrow", d: "M8 0L-6 6L-3 0L-6-6Z" };
    const style = `--color:${colorOf(step.states[from].color)}`;
    const element = svg(
      "g",
      { class: "message", style, transform: `translate(${x} ${y}) rotate(${isLost ? 0 : angle})` },
      svg("title", {}, message.text || message.label),
      svg("path", shape),
      svg("circle", { class: "target", r: 3 }),
    );
    this.taken.push({ x, y, width: 14, height: 14 });
    if (!lost && message.sent !== null) {
      const label = `Drop ${message.label} from ${this.names[from]} to ${this.names[to]}`;
      this.control(element, label, () => ({ verb: "drop", member: from, other: to, at: message.sent }));
    }
    return { element, x, y, text: message.label, hasArrived: progress === 1 };
  }

  messageLabel({ x, y, text, hasArrived }) {
    const aside = this.widthOf(text) / 2 + 11;
    const places = [[0, -15], [0, 15], [aside, 0], [-aside, 0], [aside - 6, 15], [6 - aside, 15], [aside - 6, -15], [6 - aside, -15]];
    return this.label([text], places.map(([dx, dy]) => [x + dx, y + dy]), hasArrived);
  }

  // Puts lines of text at the first of some places that is free. Without a free place they are left out.
  label(lines, places, isStrong) {
    if (!lines.length) return [];
    const width = Math.max(...lines.map((line) => this.widthOf(line))) + 3;
    const height = 14 * lines.length;
    const boxes = places.map(([x, y]) => ({
      x: clamp(x, width / 2, WIDTH - width / 2),
      y: clamp(y, height / 2, this.height - height / 2),
      width,
      height,
    }));
    const overlap = (one, other) =>
      2 * Math.abs(one.x - other.x) < one.width + other.width && 2 * Math.abs(one.y - other.y) < one.height + other.height;
    const box = boxes.find((candidate) => !this.taken.some((other) => overlap(candidate, other)));
    if (!box) return [];
    this.taken.push(box);
    const top = box.y - height / 2 + 7;
    return lines.map((line, row) => svg("text", { x: box.x, y: top + 14 * row, class: isStrong && !row ? "strong" : "" }, line));
  }
}

// One card for each member, with its role, its facts and its log.
class Cards {
  constructor(names, buttonsOf) {
    this.indexes = html("div", { class: "log indexes" });
    this.legend = html("div", { class: "legend" });
    this.cards = names.map((name, index) => {
      const role = html("span", { class: "role" });
      const facts = html("span", { class: "facts" });
      const log = html("div", { class: "log" });
      const head = html("div", { class: "row" }, html("b", {}, name), role, facts, ...buttonsOf(index));
      return { role, facts, log, element: html("div", { class: "card" }, head, log) };
    });
    this.element = html("div", { class: "cards" }, this.indexes, ...this.cards.map((card) => card.element), this.legend);
  }

  // Short logs get fewer and wider columns.
  fit({ events }) {
    const ends = events.flatMap((event) => Object.values(event.states).map(endOfLog));
    this.columns = clamp(ends.reduce((one, other) => Math.max(one, other)) - 1, 5, LOG_SHOWN);
    this.element.style.setProperty("--columns", this.columns);
  }

  show(step, before) {
    // All logs show the same indexes, so that equal entries stand below each other.
    const end = Math.max(this.columns + 1, ...step.states.map(endOfLog));
    const indexes = Array.from({ length: this.columns }, (_, column) => end - this.columns + column);
    this.indexes.hidden = !step.states.some(({ log }) => log);
    const commits = step.states.some(({ log, committed }) => log && committed !== null);
    const hasTerms = step.states.some(({ log }) => log?.some(([, term]) => term !== null));
    this.indexes.replaceChildren(...indexes.map((index) => html("span", {}, index)));
    this.cards.forEach((card, member) => {
      const state = step.states[member];
      const earlier = before.states[member];
      card.element.className = `card ${state.status} ${step.member === member ? "active" : ""}`;
      card.role.textContent = state.status === "up" ? state.role : state.status;
      const facts = state.facts.map(([label, text], index) => {
        const isChanged = earlier.values[factAt(earlier, label)] !== state.values[index];
        const values = step.states.map((other) => (other.status === "down" ? undefined : other.values[factAt(other, label)]));
        const isCompared = step.states.some((other) => other.compared[factAt(other, label)]);
        const attributes = { class: marks(isChanged, isCompared && differs(values, member)) };
        return html("span", attributes, html("span", { class: "label" }, label), ` ${text}`);
      });
      const cell = (index) => {
        const entries = step.states.map((other) => entryAt(other, index));
        return this.cell(state, index, marks(entryAt(earlier, index) !== entries[member], differs(entries, member)));
      };
      card.facts.replaceChildren(...facts);
      card.log.replaceChildren(...(state.log ? indexes.map(cell) : []));
    });
    const hints = [
      commits ? "Solid: known to be committed. Dashed: not yet." : "",
      hasTerms ? "t1:\u00a0term\u00a01." : "",
      this.element.querySelector(".changed") ? "Yellow: changed by this step." : "",
      this.element.querySelector(".differs") ? "≠:\u00a0differs from other members." : "",
    ];
    this.legend.textContent = hints.join(" ");
  }

  cell({ log, first, committed }, index, marked) {
    if (!log[index - first]) return html("span", {}, index < first ? "…" : "");
    const [text, term] = log[index - first];
    const isPending = committed !== null && index > committed;
    const details = [`Entry ${index}`, term === null ? "" : `term ${term}`, isPending ? "not known to be committed" : ""];
    const title = `${details.filter(Boolean).join(", ")}: ${text}`;
    const attributes = { class: `entry ${isPending ? "pending" : ""} ${marked}`, style: `--color:${colorOf(term ?? 1)}`, title };
    return html("span", attributes, text, html("small", {}, term === null ? "" : `t${term}`));
  }
}

// The controls, and the position in the timeline. A live player has `send`, which passes a click to Python.
class Player {
  constructor(host, send) {
    this.send = send;
    this.position = 0;
    // The position towards which the player moves; null while it stands still.
    this.goal = null;
    this.isPlaying = false;
    this.playButton = button("Play", "Play or pause (Space)", () => this.toggle());
    this.playButton.className = "play";
    const speeds = [0.5, 1, 2, 4, 16].map((value) => html("option", { value }, `${value}×`));
    this.speed = html("select", { "aria-label": "Speed" }, ...speeds);
    this.speed.value = 1;
    this.heartbeats = html("input", { type: "checkbox", onchange: () => this.rebuild(this.time) });
    this.clock = html("span", { class: "clock" });
    const oninput = () => this.jump(Number(this.slider.value));
    this.slider = html("input", { class: "slider", type: "range", min: 0, "aria-label": "Time", oninput });
    this.marks = svg("svg", { class: "marks", preserveAspectRatio: "none", "aria-hidden": true });
    this.sentence = html("div", { class: "sentence", role: "status" });
    this.faults = html("div", { class: "row faults" });
    this.body = html("div", { class: "body" });
    this.note = html("div", { class: "note" });
    const controls = html(
      "div",
      { class: "row" },
      this.playButton,
      button("Back", "One event back (←)", () => this.step(-1)),
      button("Step", "One event forward (→)", () => this.step(1)),
      button("Next key event", "The next event that matters (N); P goes to the previous one", () => this.skip(1)),
      this.speed,
      html("label", {}, this.heartbeats, " Heartbeats"),
      this.clock,
    );
    // Firefox clicks a button when Space is released, even if the press was canceled.
    const onkeyup = (event) => event.key === " " && event.target.tagName === "BUTTON" && event.preventDefault();
    const attributes = { class: send ? "player live" : "player", tabindex: 0, onkeydown: (event) => this.press(event), onkeyup };
    this.element = html("div", attributes, controls, this.marks, this.slider, this.sentence, this.body, this.faults, this.note);
    (host.shadowRoot ?? host.attachShadow({ mode: "open" })).replaceChildren(html("style", {}, STYLE), this.element);
  }

  get time() {
    return this.timeline.timeAt(this.position);
  }

  load(recording, time, buttonsOf = () => []) {
    this.recording = recording;
    this.note.textContent = recording.note;
    this.heartbeats.parentNode.hidden = !recording.events.some((event) => event.importance === "routine");
    if (!this.stage) {
      this.stage = new Stage(recording.members, this.send && ((action) => this.act(action)));
      this.cards = new Cards(recording.members, buttonsOf);
      this.body.append(this.stage.element, this.cards.element);
    }
    this.cards.fit(recording);
    this.rebuild(time);
  }

  rebuild(time) {
    this.timeline = new Timeline(this.recording, this.heartbeats.checked);
    const { steps, last } = this.timeline;
    this.slider.max = last;
    this.marks.setAttribute("viewBox", `0 0 ${Math.max(last, 1)} 1`);
    const d = steps.map((step, index) => (step.importance === "key" ? `M${index} 0v1` : "")).join("");
    this.marks.replaceChildren(svg("path", { d }));
    this.shown = null;
    this.jump(this.timeline.stepAt(time));
  }

  act(action) {
    this.halt();
    this.send({ at: this.time, ...action });
  }

  press(event) {
    const { tagName, type } = event.target;
    const keys = {
      " ": () => this.toggle(),
      ArrowLeft: () => this.step(-1),
      ArrowRight: () => this.step(1),
      n: () => this.skip(1),
      p: () => this.skip(-1),
      Home: () => this.jump(0),
      End: () => this.jump(this.timeline.last),
    };
    if (isForNotebook(event) || !this.timeline) return;
    // JupyterLab would take plain keys for its own shortcuts, such as X, which cuts the cell.
    event.stopPropagation();
    // Enter activates a button, but a checkbox has only Space.
    const isOwnKey = type === "text" || tagName === "SELECT" || (event.key === " " && type === "checkbox");
    const handle = keys[event.key] ?? keys[event.key.toLowerCase()];
    if (isOwnKey || !handle) return;
    event.preventDefault();
    handle();
  }

  toggle() {
    if (this.isPlaying) return this.halt();
    if (this.position === this.timeline.last) this.jump(0);
    this.travel(this.timeline.last, true);
  }

  step(direction) {
    const from = this.isPlaying ? this.position : (this.goal ?? this.position);
    const goal = clamp(direction > 0 ? Math.floor(from) + 1 : Math.ceil(from) - 1, 0, this.timeline.last);
    if (matchMedia("(prefers-reduced-motion: reduce)").matches) return this.jump(goal);
    this.position = from;
    this.travel(goal, false);
  }

  skip(direction) {
    const { steps, last } = this.timeline;
    const isKey = (step, index) => step.importance === "key" && (index - this.position) * direction > 0;
    const index = direction > 0 ? steps.findIndex(isKey) : steps.findLastIndex(isKey);
    this.jump(index >= 0 ? index : direction > 0 ? last : 0);
  }

  jump(position) {
    this.halt();
    this.position = position;
    this.draw();
  }

  halt() {
    cancelAnimationFrame(this.frame);
    this.goal = null;
    this.setPlaying(false);
  }

  setPlaying(isPlaying) {
    this.isPlaying = isPlaying;
    this.playButton.textContent = isPlaying ? "Pause" : "Play";
    // A screen reader could not keep up with the sentences of a running player.
    this.sentence.setAttribute("aria-live", isPlaying ? "off" : "polite");
  }

  travel(goal, isPlaying) {
    this.halt();
    this.goal = goal;
    this.setPlaying(isPlaying);
    let before = performance.now();
    const advance = (now) => {
      const elapsed = clamp((now - before) / 1000, 0, 0.1);
      const left = goal - this.position;
      const seconds = isPlaying && left ? this.timeline.secondsFor(Math.floor(this.position)) / this.speed.value : 0.25;
      before = now;
      if (Math.abs(left) <= elapsed / seconds || !this.element.isConnected) return this.jump(goal);
      this.position += (Math.sign(left) * elapsed) / seconds;
      this.draw();
      this.frame = requestAnimationFrame(advance);
    };
    this.frame = requestAnimationFrame(advance);
  }

  draw() {
    const index = Math.floor(this.position);
    if (index !== this.shown) {
      const step = this.timeline.steps[index];
      this.shown = index;
      this.stage.show(step);
      this.cards.show(step, this.timeline.steps[index - 1] ?? step);
      this.sentence.replaceChildren(step.sentence, ...(step.explanation ? [" ", html("b", {}, step.explanation)] : []));
      this.sentence.className = `sentence ${step.importance}`;
      this.faults.replaceChildren(...step.faults.map((label) => html("span", {}, label)));
      this.slider.value = index;
      this.slider.setAttribute("aria-valuetext", `${step.at.toFixed(6)} seconds`);
    }
    this.clock.textContent = `${this.time.toFixed(6)} s`;
    // Messages are drawn anew, and the focus would leave the player with the old element.
    if (this.stage.moving.contains(this.element.getRootNode().activeElement)) this.element.focus({ preventScroll: true });
    this.stage.move(this.timeline, this.position);
  }
}

// Defines the element that plays the recording in its attribute. A notebook may attach and detach it many times.
function define(name) {
  if (customElements.get(name)) return;
  class Recorded extends HTMLElement {
    async connectedCallback() {
      if (this.loading) return;
      this.loading = decode(this.dataset.recording);
      const recording = await this.loading;
      new Player(this).load(recording, "opensAtEnd" in this.dataset ? Infinity : -1);
    }
  }
  customElements.define(name, Recorded);
}
