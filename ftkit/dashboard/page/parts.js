"use strict";
// The parts that the dashboard and the report share. Each page's own script is appended to this one.
// Everything that comes from the job is set as text (textContent, createTextNode), never as markup.

const USES = {productive: "committed steps", quorum: "waiting for a quorum", repeated: "repeated steps", pauses: "other pauses",
  idle: "since the last step"};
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

const known = (value, show) => (value === null || value === undefined ? "–" : show(value));
const percent = (share) => `${(100 * share).toFixed(1)}%`;
const plural = (n, thing) => `${n} ${thing}${n === 1 ? "" : "s"}`;
const slug = (text) => text.replace(/[^a-z]+/g, "-");

// -- charts and lists ---------------------------------------------------------------------------

const room = (id, least) => Math.max(least, $(id).clientWidth);

function lanes(spans, moments, last) {
  const timed = spans.filter((e) => e.time > 0);
  if (!timed.length) return h("p", {className: "muted"}, "No quorum has formed yet.");
  const names = [...new Set(timed.flatMap((e) => e.members).reverse())].slice(0, 30).sort();
  const end = Math.max(last, timed[timed.length - 1].time + 1), from = timed[0].time;
  const width = room("lanes", 480), row = 20, left = 130, foot = 18, height = names.length * row + foot;
  const x = (t) => left + ((t - from) / (end - from)) * (width - left - 6);
  const svg = s("svg", {width, height, role: "img", "aria-label": "members of each quorum"});
  const write = (px, py, text, anchor) => {
    const node = s("text", {x: px, y: py, "text-anchor": anchor});
    node.textContent = text;
    svg.append(node);
  };
  names.forEach((name, i) => write(left - 8, i * row + 14, name.length > 18 ? `${name.slice(0, 17)}…` : name, "end"));
  const deaths = moments.filter((m) => m.time && (m.event === "departed" || m.event === "vanished"));
  timed.forEach((quorum, i) => {
    const until = i + 1 < timed.length ? timed[i + 1].time : end;
    const span = (a, b) => Math.max(1, x(b) - x(a) - 1);
    for (const name of quorum.members) {
      const lane = names.indexOf(name);
      if (lane < 0) continue;
      const title = s("title");
      title.textContent = `quorum ${quorum.epoch}, ${plural(quorum.num_members, "member")}: ${quorum.reason}`;
      const died = deaths.find((m) => m.replica_id === name && m.time >= quorum.time && m.time < until);
      svg.append(s("rect", {x: x(quorum.time), y: lane * row + 4, width: span(quorum.time, died ? died.time : until), height: row - 8,
        class: quorum.epoch % 2 ? "odd" : "even"}, title));
    }
    if (span(quorum.time, until) > 12 + 7 * String(quorum.epoch).length) write(x(quorum.time) + span(quorum.time, until) / 2, height - 4, quorum.epoch, "middle");
  });
  for (const moment of moments) {
    const lane = names.indexOf(moment.replica_id);
    if (lane < 0 || !moment.time || moment.time < from || !["departed", "vanished", "joined", "fault"].includes(moment.event)) continue;
    const title = s("title");
    title.textContent = moment.text;
    svg.append(s("circle", {cx: x(moment.time), cy: lane * row + row / 2, r: 4,
      class: moment.graceful ? "mark-left" : ({joined: "mark-join", fault: "mark-fault"})[moment.event] || "mark-death"}, title));
  }
  return svg;
}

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
  const {ratio, productive_s, lost_s, idle_s} = totals;
  const parts = [["productive", productive_s], ...Object.entries(lost_s), ["idle", idle_s]].filter(([, seconds]) => seconds >= 0.05);
  return [h("div", {className: "share"}, h("b", {}, percent(ratio)), bar(parts, "")),
    h("div", {}, parts.map(([name, seconds]) => legend(name, `${USES[name] || name} ${duration(seconds)}`)))];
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
