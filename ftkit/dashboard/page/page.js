
// -- the dashboard, which follows parts.js ------------------------------------------------------

const QUIET_MS = 6000;
const PARTS = ["data", "compute", "wait", "recovery"];
let board = null, unread = null, heard = Date.now(), shown = {};

const unit = () => (board.local ? "round" : "step");
const ago = (seconds) => `${duration(now() - seconds)} ago`;
const short = (seconds) => (seconds >= 1 ? duration(seconds) : `${(seconds * 1000).toFixed(seconds < 0.01 ? 1 : 0)} ms`);
const perSecond = (rate) => (rate && rate < 0.1 ? rate.toPrecision(2) : rate.toFixed(2));
// The JSON keeps the released names, in which "epoch" means a quorum.
const stateLabel = (state) => (state === "in epoch" ? (board.health === "stalled" ? "stuck" : "training") : state);
const healthLabel = (health) => ({healthy: "training", degraded: "short of replicas"})[health] || health;

// -- charts -------------------------------------------------------------------------------------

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

// -- parts of the page --------------------------------------------------------------------------

function figure(id, title, value, words, worries) {
  return h("div", {id, className: `card figure${worries ? " worries" : ""}`}, h("h2", {}, title), h("b", {}, value), h("small", {}, words));
}

function figures() {
  const {num_steps, epoch, num_epochs} = board.course || {};
  const ofSteps = num_steps && board.step !== null ? ` of ${num_steps}` : "";
  const training = board.health === "stalled" ? 0 : board.num_training;
  const isShort = training < board.expected_replicas && !board.has_ended;
  const etcd = board.etcd_bytes < board.etcd_quota_bytes / 2 || board.etcd_bytes === null ? [] : [figure("etcd", "etcd database",
    percent(board.etcd_bytes / board.etcd_quota_bytes), `${size(board.etcd_bytes)} of ${size(board.etcd_quota_bytes)}`,
    board.warnings.length)];
  return [
    figure("step", board.local ? "Round" : "Step", known(board.step, String) + ofSteps, board.step_time ? `reported ${ago(board.step_time)}` : ""),
    ...(epoch === undefined ? [] : [figure("epoch", "Epoch", `${epoch + 1}${num_epochs ? ` of ${num_epochs}` : ""}`, "")]),
    ...(board.left_s === null ? [] : [figure("left", "Time left", duration(board.left_s), "at the current rate")]),
    figure("speed", `${board.local ? "Rounds" : "Steps"} per second`, known(board.steps_per_s, perSecond),
      board.steps_per_s ? `${short(1 / board.steps_per_s)} per ${unit()}` : "", board.health === "stalled"),
    figure("size", "Replicas training", `${training} of ${board.expected_replicas}`,
      board.has_ended ? "" : `at least ${board.min_replicas} needed${board.num_lost ? ` · ${board.num_lost} lost` : ""}${board.hosts && `\n${board.hosts}`}`, isShort),
    ...checkpoint(),
    ...etcd,
  ];
}

function checkpoint() {
  if (!board.checkpoint) return [];
  const {step, time, error, snapshot_step, snapshot_time} = board.checkpoint;
  const words = [time ? ago(time) : "", error ? "the last attempt has failed" : ""].filter(Boolean).join(" · ");
  const snapshot = snapshot_step === null ? [] : [figure("snapshot", "Newest snapshot", `step ${snapshot_step}`, ago(snapshot_time))];
  return [figure("checkpoint", "Newest checkpoint", step === null ? "none yet" : `${unit()} ${step}`, words, error), ...snapshot];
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
  const color = state === "in epoch" && board.health === "stalled" ? "hung" : slug(state);
  return h("td", {}, h("span", {className: `dot s-${color}`}), stateLabel(state));
}

function members() {
  if (!board.rows.length) return h("p", {className: "muted"}, "No replica is running.");
  // The members of a quorum share one step rate. Only the steps of local training have a rate per member.
  const inner = board.local ? [["inner steps", "num"], ["inner/s", "num"]] : [];
  const head = [["replica"], ["state"], [unit(), "num"], ...inner, [`time per ${unit()}`],
    ["healed", "num"], ["reported", "num"], ["address"], ["process"], ["note"]];
  const rows = board.rows.map((r) => h("tr", {className: r.lost ? "lost" : r.live ? "" : "muted"},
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

function show() {
  const quiet = Date.now() - heard > QUIET_MS;
  // A launch stops its own etcd when the job has ended, so that outage is no news.
  const etcdError = board && !board.has_ended && board.etcd_error;
  const isMissing = board?.state === "empty" && !board.has_ended && board.health === "unknown";
  document.body.className = quiet ? "gone-quiet" : "";
  document.querySelector("main").hidden = !board || isMissing;
  $("contact").textContent = board && !quiet && !board.etcd_error ? "live" : "";
  if (quiet) banner("alarm", `The dashboard has not answered for ${duration((Date.now() - heard) / 1000)}; trying again.`);
  else if (unread) banner("alarm", `The job ${unread.job} cannot be read: ${unread.etcd_error}`);
  else banner("alarm", etcdError ? `etcd: ${etcdError}.${board.state === "training" ? " Training continues without etcd for a limited time." : ""} The data shown may be out of date.` : "");
  if (!board) return void ($("state").textContent = unread ? "no etcd" : "connecting");
  // Old data must not look healthy.
  const health = quiet || etcdError ? "unknown" : board.health;
  const label = isMissing && !quiet && !etcdError ? "no such job" : healthLabel(health);
  document.title = `${board.job}: ${label}`;
  $("job").textContent = board.job;
  $("state").textContent = label;
  $("state").className = `pill ${health}`;
  banner("reason", board.problem);
  $("reason").className = `banner ${health}`;
  banner("warnings", [...board.warnings, ...(board.checkpoint?.error ? [`A checkpoint has failed on ${board.checkpoint.error}`] : [])].join("\n"));
  $("counts").textContent = Object.entries(board.counts).map(([state, n]) => `${n} ${stateLabel(state)}`).join(" · ");
  $("figures").replaceChildren(...figures());
  put("goodput", board.goodput, () => goodput(board.goodput));
  put("rate", [board.rates, $("rate").clientWidth], () => rateChart(board.rates));
  put("members", [board.rows, board.num_hidden, board.local, board.health], members);
  for (const cell of $("members").querySelectorAll("time")) cell.textContent = ago(Number(cell.dateTime));
  showTimeline(board.chart, board.faults, board.has_ended ? 0 : now());
  $("num-faults").textContent = board.num_faults > board.faults.length ? `${board.faults.length} of ${board.num_faults}; ftkit report lists all` : "";
  put("faults", board.faults, () => faultTable(board.faults));
  put("moments", board.moments, () => moments(board.moments));
  put("rest", [board.requests, board.broken], rest);
}

// -- polling ------------------------------------------------------------------------------------

async function look() {
  const answer = await fetch("state.json", {signal: AbortSignal.timeout(QUIET_MS)});
  const state = await answer.json();
  heard = Date.now();
  unread = answer.ok ? null : state;
  if (unread) return;
  board = state.board;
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
