"use strict";
// The parts that the dashboard and the report share. Each page's own script is appended to this one.
// Everything that comes from the job is set as text (textContent, createTextNode), never as markup.

const USES = {productive: "committed steps", quorum: "waiting for a quorum", repeated: "repeated steps", pauses: "other pauses",
  idle_passes: "idle passes", idle: "since the last step"};
const $ = (id) => document.getElementById(id);
let behind = 0;

function h(tag, props, ...children) {
  const node = document.createElement(tag);
  for (const [key, value] of Object.entries(props || {})) node[key] = value;
  node.append(...children.flat().map((c) => (c instanceof Node ? c : document.createTextNode(String(c)))));
  return node;
}

function s(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [key, value] of Object.entries(attributes || {})) node.setAttribute(key, String(value));
  node.append(...children);
  return node;
}

// -- formatting ---------------------------------------------------------------------------------

const now = () => Date.now() / 1000 - behind;

function duration(seconds) {
  if (seconds < 10) return `${Math.max(0, seconds).toFixed(1)} s`;
  for (const [unit, smaller, size, small] of [["d", "h", 86400, 3600], ["h", "m", 3600, 60], ["m", "s", 60, 1]])
    if (seconds >= size) return `${Math.floor(seconds / size)}${unit} ${Math.floor((seconds % size) / small)}${smaller}`;
  return `${Math.floor(seconds)} s`;
}

function size(bytes) {
  for (const unit of ["B", "KiB", "MiB", "GiB"]) {
    if (bytes < 1024) return `${bytes.toFixed(unit === "B" ? 0 : 1)} ${unit}`;
    bytes /= 1024;
  }
  return `${bytes.toFixed(1)} TiB`;
}

function clock(seconds) {
  const date = new Date(seconds * 1000);
  if (isNaN(date)) return "?";
  const time = date.toLocaleTimeString([], {hour12: false});
  return now() - seconds > 43200 ? `${date.getMonth() + 1}-${date.getDate()} ${time}` : time;
}

const date = (seconds) => new Date(seconds * 1000).toLocaleString("sv"); // This locale writes ISO dates.
const known = (value, show) => (value === null || value === undefined ? "–" : show(value));
const percent = (share) => `${(100 * share).toFixed(1)}%`;
const plural = (n, thing) => `${n} ${thing}${n === 1 ? "" : "s"}`;
const slug = (text) => text.replace(/[^a-z]+/g, "-");

// -- charts and lists ---------------------------------------------------------------------------

const room = (id, least) => Math.max(least, $(id).clientWidth);

const TRACK = 16;
const TICKS_S = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, 86400];

// Return the round local times between `from` and `to`, at most about `most`, each with its label.
function ticks(from, to, most) {
  const least = (to - from) / most, step = TICKS_S.find((t) => t >= least) || 86400 * Math.ceil(least / 86400);
  const zone = new Date(from * 1000).getTimezoneOffset() * 60, first = Math.ceil((from - zone) / step) * step + zone;
  const [begin, end] = step < 60 ? [11, 19] : step < 3600 ? [11, 16] : step < 86400 ? [5, 16] : [0, 10];
  return Array.from({length: Math.floor((to - first) / step) + 1}, (_, i) => first + i * step).map((t) => [t, date(t).slice(begin, end)]);
}

// Draw a row for each host: a bar while it is in the quorum, and a mark for each of its faults.
function timeline(chart, allFaults, last) {
  const faults = allFaults.flatMap((f) => (f.parts.length ? f.parts : [f])).filter((f) => f.time > chart.since);
  const times = [...chart.stays.flatMap((stay) => [stay.start, stay.end ?? stay.start]), ...faults.map((f) => f.time)];
  if (!times.length) return h("p", {className: "muted"}, "The event log has no quorum yet.");
  const from = Math.max(chart.since, Math.min(...times)), to = Math.max(last, from + 1, ...times);
  const names = [...chart.hosts].sort((a, b) => a.localeCompare(b, "en", {numeric: true}));
  if (faults.some((f) => !f.host)) names.push("");
  const labels = names.map((name) => (name.length > 32 ? `${name.slice(0, 20)}…${name.slice(-11)}` : name || "no known host"));
  const width = room("lanes", 560), foot = 18, tops = [0];
  // Replicas that run on a host at the same time each get a line in its row.
  const rows = names.map((name) => {
    const ends = [], stays = chart.stays.filter((stay) => stay.host === name).sort((a, b) => a.start - b.start);
    const tracks = stays.map((stay) => {
      const free = ends.findIndex((end) => end <= stay.start), track = free < 0 ? ends.length : free;
      ends[track] = stay.end ?? Infinity;
      return track;
    });
    tops.push(tops.at(-1) + 4 + TRACK * Math.max(1, ends.length));
    return {stays, tracks};
  });
  const bottom = tops.at(-1);
  const left = 16 + 7 * Math.max(4, ...labels.map((label) => label.length));
  const x = (t) => left + ((Math.max(t, from) - from) / (to - from)) * (width - left - 36);
  const svg = s("svg", {width, height: bottom + foot, role: "img", "aria-label": "when each host has trained and failed"});
  for (const [t, label] of ticks(from, to, (width - left) / 90))
    svg.append(s("line", {x1: x(t), x2: x(t), y1: 0, y2: bottom + 3, class: "axis"}),
      s("text", {x: x(t), y: bottom + foot - 3, "text-anchor": "middle", class: "tick"}, label));
  labels.forEach((label, i) => svg.append(s("text", {x: left - 10, y: tops[i] + 14, "text-anchor": "end", class: "host"}, label)));
  for (const [i, name] of names.entries()) {
    const {stays, tracks} = rows[i];
    stays.forEach((stay, n) => svg.append(s("rect", {x: x(stay.start), y: tops[i] + 3 + tracks[n] * TRACK,
      width: Math.max(1, x(stay.end ?? to) - x(stay.start)), height: TRACK - 2, class: "stay"},
    s("title", {}, `${stay.replica} on ${name}, since ${date(stay.start)}`))));
    for (const [n, stay] of stays.entries())
      if (x(stay.end ?? to) - x(stay.start) > 7 * stay.replica.length + 16)
        svg.append(s("text", {x: x(stay.end ?? to) - 10, y: tops[i] + 14 + tracks[n] * TRACK, "text-anchor": "end", class: "replica"}, stay.replica));
  }
  const lineOf = (f) => {
    const i = names.indexOf(f.host), {stays, tracks} = rows[i];
    return tops[i] + 10 + TRACK * (tracks[stays.findLastIndex((stay) => stay.replica === f.replica && stay.start <= f.time)] ?? 0);
  };
  for (const f of faults.filter((one) => names.includes(one.host)))
    svg.append(s("circle", {cx: x(f.time), cy: lineOf(f), r: 4.5,
      class: f.exited || f.total_loss || f.kind === "lost" ? "mark-death" : "mark-fault"},
    s("title", {}, `${date(f.time)} ${f.replica} ${f.kind}: ${f.error || f.cause}`)));
  const hidden = [chart.num_hidden && plural(chart.num_hidden, "further host"), chart.since && `the time before ${date(from)}`].filter(Boolean);
  return h("div", {className: "lanes"}, svg, h("div", {className: "key"}, legend("productive", "a replica is in the job"),
    legend("failures", "a fault that ended a replica"), legend("wait", "another fault"),
    h("span", {className: "legend"}, hidden.length ? `Not shown: ${hidden.join(" and ")}` : "")));
}

// On a narrow screen the timeline scrolls. It stays at its newest end unless the user has moved it.
function showTimeline(...data) {
  const box = $("lanes"), place = box.scrollLeft, isAtEnd = place + box.clientWidth >= box.scrollWidth - 2;
  box.replaceChildren(timeline(...data));
  box.scrollLeft = isAtEnd ? box.scrollWidth : place;
}

// Return `items` as a table that shows only `ROWS` of them at first. Each column is [title, class, cell].
function list(items, columns) {
  if (!items.length) return h("p", {className: "muted"}, "None is recorded.");
  const body = h("tbody"), more = h("button", {onclick: () => grow(5 * ROWS)});
  function grow(number) {
    const next = items.slice(body.rows.length, body.rows.length + number);
    body.append(...next.map((item) => h("tr", {}, columns.map(([title, className, cell]) => h("td", {className: `${className} c-${title}`, title}, cell(item))))));
    more.textContent = `Show more (${body.rows.length} of ${items.length})`;
    more.hidden = body.rows.length === items.length;
  }
  grow(ROWS);
  return h("div", {}, h("table", {}, h("thead", {}, h("tr", {}, columns.map(([title, className]) => h("th", {className}, title)))), body), more);
}

const ROWS = 200;
const COLUMNS = {
  time: ["time", "", (item) => date(item.time)],
  replica: ["replica", "name", (f) => (f.replica || "–") + (f.others.length ? ` and ${f.others.length} more` : "")],
  host: ["host", "", (item) => item.host || "–"],
  rank: ["rank", "num", (f) => known(f.rank, String)],
  step: ["step", "num", (item) => known(item.step, String)],
  kind: ["kind", "", (f) => f.kind],
  cost: ["cost", "num", (item) => duration(item.cost_s)],
  cause: ["cause", "note", (f) => [[f.cause, ...f.remarks].join("; "), ...(f.error ? [h("code", {}, f.error)] : [])]],
};
const newestFirst = (items) => [...items].reverse();
const faultTable = (faults) => h("div", {className: "faults"}, list(newestFirst(faults), Object.values(COLUMNS)));

// `parts` is a list of [class, seconds].
function bar(parts, title) {
  const total = parts.reduce((sum, [, seconds]) => sum + seconds, 0) || 1;
  return h("span", {className: "bar", title}, parts.map(([name, seconds]) => {
    const part = h("i", {className: `p-${name}`});
    part.style.width = `${(100 * seconds) / total}%`;
    return part;
  }));
}

const legend = (name, words) => h("span", {className: "legend"}, h("span", {className: `dot p-${name}`}), words);

function goodput(totals) {
  if (!totals) return h("p", {className: "muted"}, "The goodput is known after the first steps.");
  const {ratio, productive_s, lost_s, idle_s, trained_share} = totals;
  const parts = [["productive", productive_s], ...Object.entries(lost_s), ["idle", idle_s]].filter(([, seconds]) => seconds >= 0.05);
  return [h("div", {className: "share"}, h("b", {}, percent(ratio)), bar(parts, "")),
    h("div", {}, parts.map(([name, seconds]) => legend(name, `${USES[name] || name} ${duration(seconds)}`))),
    ...(trained_share == null || trained_share === 1 ? [] : [h("p", {}, `The steps trained ${percent(trained_share)} of their planned batches.`)])];
}

function moments(all) {
  return h("ol", {}, [...all].reverse().map((m) => h("li", {},
    h("time", {}, m.time ? clock(m.time) : "earlier"),
    h("span", {className: `dot e-${m.graceful ? "left" : slug(m.event)}`, title: m.event === "epoch" ? "quorum" : m.event}), h("span", {}, m.text))));
}

function banner(id, text) {
  $(id).hidden = !text;
  if ($(id).textContent !== text) $(id).textContent = text;
}
