"use strict";
// Everything that comes from the job is set as text (textContent, createTextNode), never as markup.

const QUIET_MS = 6000;
const PARTS = ["data", "compute", "wait", "recovery"];
const USES = {productive: "committed steps", quorum: "waiting for a quorum", repeated: "repeated steps", pauses: "other pauses",
  idle: "since the last step"};
const $ = (id) => document.getElementById(id);
let board = null, behind = 0, heard = Date.now(), shown = {};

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

const unit = () => (board.local ? "round" : "step");
const ago = (seconds) => `${duration(now() - seconds)} ago`;
const known = (value, show) => (value === null || value === undefined ? "–" : show(value));
const short = (seconds) => (seconds >= 1 ? duration(seconds) : `${(seconds * 1000).toFixed(seconds < 0.01 ? 1 : 0)} ms`);
const perSecond = (rate) => (rate && rate < 0.1 ? rate.toPrecision(2) : rate.toFixed(2));
const percent = (share) => `${(100 * share).toFixed(1)}%`;
const plural = (n, thing) => `${n} ${thing}${n === 1 ? "" : "s"}`;
// The JSON keeps the released names, in which "epoch" means a quorum.
const stateLabel = (state) => (state === "in epoch" ? "in quorum" : state);
const healthLabel = (health) => ({healthy: "training", degraded: "short of replicas"})[health] || health;
const slug = (text) => text.replace(/[^a-z]+/g, "-");

// -- charts -------------------------------------------------------------------------------------

const room = (id, least) => Math.max(least, $(id).clientWidth);

function rateChart(rates) {
  const width = room("rate", 240), height = 84, left = 38, bottom = 14;
  if (rates.length < 2) return h("p", {className: "muted"}, "The members publish their step rate every few seconds.");
  const from = rates[0][0], to = Math.max(rates[rates.length - 1][0], from + 1);
  const top = Math.max(...rates.map((r) => r[1])) * 1.1 || 1;
  const x = (t) => left + ((t - from) / (to - from)) * (width - left - 2);
  const y = (v) => 4 + (1 - v / top) * (height - bottom - 6);
  const line = rates.map(([t, v]) => `${x(t).toFixed(1)},${y(v).toFixed(1)}`).join(" ");
  const base = y(0);
  const label = (px, py, text, anchor) => {
    const node = s("text", {x: px, y: py, "text-anchor": anchor});
    node.textContent = text;
    return node;
  };
  const svg = s("svg", {width, height, role: "img"},
    s("line", {x1: left, x2: width, y1: base, y2: base, class: "axis"}),
    s("polygon", {points: `${left},${base} ${line} ${x(to)},${base}`, class: "area"}),
    s("polyline", {points: line, class: "curve"}),
    label(left - 5, y(top) + 8, String(Number(top.toPrecision(2))), "end"), label(left - 5, base, "0", "end"),
    label(left, height - 1, clock(from), "start"), label(width, height - 1, clock(to), "end"));
  svg.setAttribute("aria-label", `steps per second, last ${rates[rates.length - 1][1]}`);
  return svg;
}

function lanes(spans, moments) {
  const timed = spans.filter((e) => e.time > 0);
  if (!timed.length) return h("p", {className: "muted"}, "No quorum has formed yet.");
  const names = [...new Set(timed.flatMap((e) => e.members))].sort().slice(0, 30);
  const end = Math.max(now(), timed[timed.length - 1].time + 1), from = timed[0].time;
  const width = room("lanes", 480), row = 20, left = 130, foot = 18, height = names.length * row + foot;
  const x = (t) => left + ((t - from) / (end - from)) * (width - left - 4);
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
      const died = deaths.find((m) => m.replica_id === name && m.time > quorum.time && m.time < until);
      svg.append(s("rect", {x: x(quorum.time), y: lane * row + 4, width: span(quorum.time, died ? died.time : until), height: row - 8,
        class: quorum.epoch % 2 ? "odd" : "even"}, title));
    }
    if (span(quorum.time, until) > 26) write(x(quorum.time) + span(quorum.time, until) / 2, height - 4, quorum.epoch, "middle");
  });
  for (const moment of moments) {
    const lane = names.indexOf(moment.replica_id);
    if (lane < 0 || !moment.time || moment.time < from || !["departed", "vanished", "joined"].includes(moment.event)) continue;
    const title = s("title");
    title.textContent = moment.text;
    svg.append(s("circle", {cx: x(moment.time), cy: lane * row + row / 2, r: 4,
      class: moment.event === "joined" ? "mark-join" : "mark-death"}, title));
  }
  return svg;
}

// -- parts of the page --------------------------------------------------------------------------

function figure(id, title, value, words, worries) {
  return h("div", {id, className: `card figure${worries ? " worries" : ""}`}, h("h2", {}, title), h("b", {}, value), h("small", {}, words));
}

function figures() {
  const age = board.epoch_time ? `for ${duration(now() - board.epoch_time)}` : "";
  const isShort = board.num_training < board.expected_replicas && board.health !== "finished";
  const etcd = board.etcd_bytes === null ? [] : [figure("etcd", "etcd database",
    percent(board.etcd_bytes / board.etcd_quota_bytes), `${size(board.etcd_bytes)} of ${size(board.etcd_quota_bytes)}`,
    board.warnings.length)];
  return [
    figure("step", board.local ? "Round" : "Step", known(board.step, String), board.step_time ? `reported ${ago(board.step_time)}` : ""),
    figure("speed", `${board.local ? "Rounds" : "Steps"} per second`, known(board.steps_per_s, perSecond),
      board.steps_per_s ? `${short(1 / board.steps_per_s)} per ${unit()}` : "", board.health === "stalled"),
    figure("size", "Replicas training", `${board.num_training} of ${board.expected_replicas}`,
      `at least ${board.min_replicas} needed${board.num_lost ? ` · ${board.num_lost} lost` : ""}`, isShort),
    figure("quorum", "Quorum", board.epoch || "–", [age, board.epoch_reason].filter(Boolean).join("\n")),
    ...checkpoint(),
    ...etcd,
  ];
}

function checkpoint() {
  if (!board.checkpoint) return [];
  const {step, time, error} = board.checkpoint;
  const words = [time ? ago(time) : "", error ? "the last attempt has failed" : ""].filter(Boolean).join(" · ");
  return [figure("checkpoint", "Newest checkpoint", step === null ? "none yet" : `${unit()} ${step}`, words, error)];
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

function goodput() {
  if (!board.goodput) return h("p", {className: "muted"}, "The goodput is known after the first steps.");
  const {ratio, productive_s, lost_s, idle_s} = board.goodput;
  const parts = [["productive", productive_s], ...Object.entries(lost_s), ["idle", idle_s]].filter(([, seconds]) => seconds >= 0.05);
  return [h("div", {className: "share"}, h("b", {}, percent(ratio)), bar(parts, "")),
    h("div", {}, parts.map(([name, seconds]) => legend(name, `${USES[name] || name} ${duration(seconds)}`)))];
}

function timeCell(row) {
  const parts = PARTS.map((name) => [name, row[`${name}_s`] || 0]);
  const total = parts.reduce((sum, [, seconds]) => sum + seconds, 0);
  if (!total) return h("td", {className: "muted"}, "–");
  const words = parts.filter(([, seconds]) => seconds >= total / 100).map(([name, seconds]) => `${name} ${short(seconds)}`).join(" · ");
  return h("td", {}, bar(parts, words), h("span", {className: "muted"}, words));
}

function stateCell(row) {
  const state = row.state === "gone" ? (row.lost ? "lost" : "left") : row.state === "in epoch" && row.straggler ? "straggler" : row.state;
  return h("td", {}, h("span", {className: `dot s-${slug(state)}`}), stateLabel(state));
}

function members() {
  if (!board.rows.length) return h("p", {className: "muted"}, "No replica group is running.");
  // The members of a quorum share one step rate. Only the steps of local training have a rate per member.
  const inner = board.local ? [["inner steps", "num"], ["inner/s", "num"]] : [];
  const head = [["rank", "num"], ["replica"], ["state"], [unit(), "num"], ...inner, [`time per ${unit()}`],
    ["healed", "num"], ["reported", "num"], ["address"], ["process"], ["note"]];
  const rows = board.rows.map((r) => h("tr", {className: r.lost ? "lost" : r.live ? "" : "muted"},
    h("td", {className: "num"}, known(r.rank, String)),
    h("td", {className: "name", title: r.replica_id}, r.replica_id, r.num_ranks > 1 ? ` (${r.num_ranks} ranks)` : ""),
    stateCell(r),
    h("td", {className: "num"}, known(r.step, String)),
    board.local ? [known(r.inner_steps, String), known(r.inner_steps_per_s, perSecond)].map((t) => h("td", {className: "num"}, t)) : [],
    timeCell(r),
    h("td", {className: "num"}, r.bytes_healed ? size(r.bytes_healed) : "–"),
    h("td", {className: "num"}, known(r.time, (t) => h("time", {dateTime: String(t)}, ago(t)))),
    h("td", {}, r.address || "–"),
    h("td", {}, r.pid ? `${r.host}:${r.pid}` : r.host || "–"),
    h("td", {className: "note"}, r.note || r.phase)));
  const table = h("table", {}, h("thead", {}, h("tr", {}, head.map(([t, c]) => h("th", {className: c || ""}, t)))),
    h("tbody", {}, rows));
  const more = board.num_hidden ? [h("p", {className: "muted"}, `and ${board.num_hidden} more`)] : [];
  return h("div", {}, table, ...more);
}

function moments() {
  return h("ol", {}, [...board.moments].reverse().map((m) => h("li", {},
    h("time", {}, m.time ? clock(m.time) : "earlier"),
    h("span", {className: `dot e-${slug(m.event)}`, title: m.event === "epoch" ? "quorum" : m.event}), h("span", {}, m.text))));
}

function rest() {
  const lists = [["Requests not yet acknowledged", board.requests],
    ["Keys that cannot be read", board.broken]].filter(([, items]) => items.length);
  $("rest").hidden = !lists.length;
  return lists.flatMap(([title, items]) => [h("h2", {}, title), h("ul", {}, items.map((i) => h("li", {}, i)))]);
}

// Re-render a section only if its data changed, so that text selections and scroll positions survive.
function put(id, of, make) {
  const key = JSON.stringify(of);
  if (shown[id] === key) return;
  shown[id] = key;
  $(id).replaceChildren(...[make()].flat());
}

function banner(id, text) {
  $(id).hidden = !text;
  if ($(id).textContent !== text) $(id).textContent = text;
}

function show() {
  const quiet = Date.now() - heard > QUIET_MS;
  document.body.className = quiet ? "gone-quiet" : "";
  $("contact").textContent = board && !quiet ? "live" : "";
  if (quiet) banner("alarm", `The dashboard has not answered for ${duration((Date.now() - heard) / 1000)}; trying again.`);
  else banner("alarm", board && board.etcd_error ? `etcd: ${board.etcd_error}.${board.state === "training" ? " Training continues without etcd for a limited time." : ""} The data shown may be out of date.` : "");
  if (!board) return;
  // Old data must not look healthy.
  const health = quiet || board.etcd_error ? "unknown" : board.health;
  document.title = `${board.job}: ${healthLabel(health)}`;
  $("job").textContent = board.job;
  $("state").textContent = healthLabel(health);
  $("state").className = `pill ${health}`;
  banner("reason", board.problem);
  $("reason").className = `banner ${health}`;
  banner("warnings", [...board.warnings, ...(board.checkpoint?.error ? [`A checkpoint has failed on ${board.checkpoint.error}`] : [])].join("\n"));
  $("counts").textContent = Object.entries(board.counts).map(([state, n]) => `${n} ${stateLabel(state)}`).join(" · ");
  $("figures").replaceChildren(...figures());
  put("goodput", board.goodput, goodput);
  put("rate", [board.rates, $("rate").clientWidth], () => rateChart(board.rates));
  put("members", [board.rows, board.num_hidden, board.local], members);
  for (const cell of $("members").querySelectorAll("time")) cell.textContent = ago(Number(cell.dateTime));
  $("lanes").replaceChildren(lanes(board.spans, board.moments));
  put("moments", board.moments, moments);
  put("rest", [board.requests, board.broken], rest);
}

// -- polling ------------------------------------------------------------------------------------

async function look() {
  const answer = await fetch("state.json", {signal: AbortSignal.timeout(QUIET_MS)});
  if (!answer.ok) return;
  const state = await answer.json();
  board = state.board;
  heard = Date.now();
  behind = heard / 1000 - state.at;
}

(async () => {
  for (;;) {
    if (document.hidden) heard = Date.now();
    else {
      await look().catch(() => {}); // `show` displays an alert if the failures persist.
      try { show(); } catch (error) { console.error(error); }
    }
    await new Promise((resume) => setTimeout(resume, 1000));
  }
})();
