
// -- the page of `ftkit report`, which follows parts.js -------------------------------------------

const {report, headline, chart, moments: told} = JSON.parse($("data").textContent);
const {time, replica, host, step, cost} = COLUMNS;

document.title = `${report.job}: ftkit report`;
$("job").textContent = report.job;
$("state").textContent = report.state === "unknown" ? "no end recorded" : report.state;
$("state").className = `pill ${report.state}`;
$("contact").textContent = `${date(report.start)} to ${date(report.end)}`;
banner("reason", headline);
$("reason").className = `banner ${report.state}`;
banner("warnings", report.warnings.join("\n"));
$("faults").append(faultTable(report.faults));
$("hosts").append(list(report.hosts, [host, ["faults", "num", (item) => item.num_faults], cost]));
$("skipped").append(list(newestFirst(report.skipped), [time, step, ["what", "note", (item) => item.text]]));
$("departures").append(list(newestFirst(report.departures), [time, replica, host, step, cost]));
$("goodput").append(...[goodput(report.goodput)].flat());
$("moments").append(moments(told));
const draw = () => showTimeline(chart, report.faults, report.end);
addEventListener("resize", draw);
draw();
