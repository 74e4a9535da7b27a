
// -- the page of `ftkit report`, which follows parts.js -------------------------------------------

const ROWS = 200;
const {report, headline, spans, moments: told} = JSON.parse($("data").textContent);
const date = (seconds) => new Date(seconds * 1000).toLocaleString("sv"); // This locale writes ISO dates.

// Show `items` as a table, and only `ROWS` of them at first. Each column is [title, class, cell].
function list(id, items, columns) {
  if (!items.length) return $(id).append(h("p", {className: "muted"}, "None is recorded."));
  const body = h("tbody"), more = h("button", {onclick: () => grow(5 * ROWS)});
  function grow(number) {
    const next = items.slice(body.rows.length, body.rows.length + number);
    body.append(...next.map((item) => h("tr", {}, columns.map(([, className, cell]) => h("td", {className}, cell(item))))));
    more.textContent = `Show more (${body.rows.length} of ${items.length})`;
    more.hidden = body.rows.length === items.length;
  }
  grow(ROWS);
  $(id).append(h("table", {}, h("thead", {}, h("tr", {}, columns.map(([title, className]) => h("th", {className}, title)))), body), more);
}

const when = ["time", "", (item) => date(item.time)], step = ["step", "num", (item) => known(item.step, String)];
const host = ["host", "", (item) => item.host || "–"], cost = ["cost", "num", (item) => duration(item.cost_s)];
const who = ["replica", "name", (f) => (f.replica || "–") + (f.others.length ? ` and ${f.others.length} more` : "")];
const cause = ["cause", "note", (f) => [f.cause, ...(f.error ? [h("code", {}, f.error)] : [])]];
const newestFirst = (items) => [...items].reverse();

document.title = `${report.job}: ftkit report`;
$("job").textContent = report.job;
$("state").textContent = report.state === "unknown" ? "no end recorded" : report.state;
$("state").className = `pill ${report.state}`;
$("contact").textContent = `${date(report.start)} to ${date(report.end)}`;
banner("reason", headline);
$("reason").className = `banner ${report.state}`;
banner("warnings", report.warnings.join("\n"));
$("range").textContent = spans.length ? `the last ${plural(spans.length, "quorum")}, since ${date(spans[0].time)}` : "";
list("faults", newestFirst(report.faults), [when, who, host, step, ["kind", "", (f) => f.kind], cost, cause]);
list("hosts", report.hosts, [host, ["faults", "num", (item) => item.num_faults], cost]);
list("skipped", newestFirst(report.skipped), [when, step, ["what", "note", (item) => item.text]]);
list("departures", newestFirst(report.departures), [when, who, host, step, cost]);
$("goodput").append(...[goodput(report.goodput)].flat());
$("moments").append(moments(told));
const draw = () => $("lanes").replaceChildren(lanes(spans, told, report.end));
addEventListener("resize", draw);
draw();
