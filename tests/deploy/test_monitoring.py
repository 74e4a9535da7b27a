"""Test the monitoring files and the dashboard with a real Prometheus, promtool and a real browser."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.parse
import urllib.request

import pytest

from ftkit.cli.main import main
from ftkit.core.model import Departed, Policy, Quorum
from ftkit.dashboard.feed import JobFeed
from ftkit.dashboard.server import DashboardServer
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.keys import Stats, encode
from ftkit.etcd.ports import free_port
from tests.cli.conftest import start
from tests.conftest import wait_until
from tests.dashboard import logs
from tests.deploy.programs import TOOLS, from_conda, from_debian
from tests.runtime.conftest import cluster
from tests.support.board import entries, running
from tests.support.metrics import ROOT, every_metric
from tests.support.watched_job import real

__all__ = ["cluster", "real", "start"]
pytestmark = pytest.mark.deploy

FILES = ROOT / "examples/deploy/monitoring"


@pytest.fixture(scope="module")
def promtool():
    """Unpack promtool, which conda-forge lacks, from Debian's package. Installing it would start a server."""
    folder = TOOLS / "promtool"
    program = folder / "usr/bin/promtool"
    if not program.exists():
        folder.mkdir(parents=True, exist_ok=True)
        subprocess.run(
            "apt-get download prometheus && dpkg -x prometheus_*.deb .", shell=True, cwd=folder, check=True
        )
    return program


@pytest.fixture
def page():
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=60_000)
    flags = [
        "--disable-gpu",
        "--disable-quic",
        "--disable-background-networking",
        "--disable-component-update",
    ]
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=from_debian("chromium"), args=flags)
        page, errors = browser.new_page(viewport={"width": 1280, "height": 800}), []
        page.on("pageerror", lambda error: errors.append(error))
        page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        yield page
        browser.close()
    assert not [error for error in errors if not re.search("ERR_CONNECTION|status of 503", str(error))]


@contextlib.contextmanager
def running_process(*words, **options):
    with subprocess.Popen(words, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def test_promtool_accepts_the_metrics_the_configuration_and_the_rules(promtool):
    subprocess.run([promtool, "check", "metrics"], input=every_metric("t0", 't"1'), check=True)
    subprocess.run([promtool, "check", "config", "prometheus.yml"], cwd=FILES, check=True)
    subprocess.run([promtool, "test", "rules", "alerts_test.yml"], cwd=FILES, check=True)


def test_prometheus_and_the_page_follow_a_job_that_loses_a_replica(cluster, etcd_url, job, tmp_path, page):
    from playwright.sync_api import expect

    prometheus, address = from_conda("prometheus"), f"127.0.0.1:{free_port()}"
    checkpoints = {"checkpoint_dir": tmp_path / "checkpoints", "checkpoint_every": 20}
    c = cluster(etcd_url, expected_replicas=3, stats_interval=1, lease_ttl=20, **checkpoints)
    groups = c.start_all(3, "--period-ms", 100)
    dashboard = [sys.executable, "-m", "ftkit.cli.main", "dashboard", "--json", "--listen=127.0.0.1:0"]

    def query(expression):
        with contextlib.suppress(ConnectionError, urllib.error.URLError):
            url = f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
            with urllib.request.urlopen(url, timeout=20) as answer:
                return json.load(answer)["data"]["result"]

    def holds(expression):
        return wait_until(lambda: time.sleep(0.1) or query(expression), 90, expression)

    with contextlib.ExitStack() as stack:
        process = stack.enter_context(
            running_process(*dashboard, env=os.environ | c.env, stdout=subprocess.PIPE)
        )
        where = json.loads(process.stdout.readline())
        config = (
            (FILES / "prometheus.yml").read_text().replace("dashboard:8275", f"127.0.0.1:{where['port']}")
        )
        (tmp_path / "prometheus.yml").write_text(config.replace("5s", "1s"))
        shutil.copy(FILES / "alerts.yml", tmp_path)
        stack.enter_context(running_process(prometheus, f"--web.listen-address={address}", cwd=tmp_path))
        page.goto(where["url"])
        holds('ftkit_job_health{health="healthy"} == 1')
        expect(page.locator("#state")).to_have_class("pill healthy")

        groups[2].signal(signal.SIGKILL)
        holds("ftkit_training_replicas == 2")
        holds('ftkit_replica_up{replica="trainer-2"} == 0')
        holds(f'ALERTS{{alertname="FtkitBelowExpectedSize", ftkit_job="{job}"}}')
        holds(f"ftkit_step > {groups[0].commits()[-1]['step']}")
        holds("ftkit_checkpoint_step > 0")
        expect(page.locator("#checkpoint b")).to_have_text(re.compile(r"step \d+"))
        expect(page.locator("#goodput")).to_contain_text("committed steps")
        expect(page.locator("#state")).to_have_text("short of replicas")
        expect(page.locator("tr.lost")).to_have_text(re.compile("trainer-2.*lost.*SIGKILL"))

        c.start("trainer-2", "--period-ms", 100)
        holds("ftkit_training_replicas == 3 unless on () ALERTS")
        expect(page.locator("#state")).to_have_class("pill healthy")
        expect(page.locator("tr.lost")).to_have_count(0)
        assert not query("min_over_time(up[10m]) == 0"), "no scrape has failed"
        for panel in json.loads((FILES / "grafana.json").read_text())["panels"]:
            for target in panel["targets"]:
                holds(target["expr"].replace("$ftkit_job", job).replace("$__rate_interval", "1m"))


def test_the_page_shows_names_as_text_and_is_not_green_when_stalled_or_out_of_date(etcd_url, job, page):
    from playwright.sync_api import expect

    name, message = "<img%20src=x>&amp;", "<script>document.title='x'</script><b>bold</b>"
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd, JobFeed(etcd, job, Policy()) as feed:

        def put(key, value):
            etcd.put(f"/ftkit/{job}/{key}", encode(value))

        def report(**more):
            put(
                f"stats/{name}",
                Stats(replica_id=name, incarnation="i", time=time.time(), epoch=7, step=60, **more),
            )

        for key, value in running(name, "t1").items():
            put(key, value)
        put("epoch", Quorum(id=7, members=entries(name, "t1"), time=time.time(), reason=message))
        put("departed/t2", Departed(replica_id="t2", incarnation="i", how=message, host=message))
        report(steps_per_s=2.5, section=message)
        put("stats/t1", Stats(replica_id="t1", incarnation="i", time=time.time(), epoch=7, steps_per_s=9.75))
        with DashboardServer("127.0.0.1", 0, feed) as server:
            page.goto(f"http://127.0.0.1:{server.server_port}/")
            expect(page.locator("#speed b")).to_have_text("2.50")
            expect(page.locator("td.name").first).to_have_text(name)
            for part in ("tr.lost", "#moments"):
                expect(page.locator(part)).to_contain_text(message)
            assert page.locator("img, main script, td b").count() == 0
            assert "9.75" not in page.inner_text("body"), "there is only one step rate"
            green = page.locator("#state").evaluate("pill => getComputedStyle(pill).backgroundColor")
            report(stalled_s=70.0, section=message)
            expect(page.locator("#state")).to_have_text("stalled")
            expect(page.locator("#state")).not_to_have_css("background-color", green)
            expect(page.locator("#speed b")).to_have_text("0.00")
            report(steps_per_s=2.5, inner_steps=5)
            expect(page.locator("#state")).to_have_css("background-color", green)
        expect(page.locator("#state")).to_have_text("unknown")


def test_the_report_is_one_page_that_shows_errors_as_text_and_a_finish_without_red(tmp_path, page):
    from playwright.sync_api import expect

    message = "</script><script>document.title='x'</script><img src=x><!-- $data &amp;"
    events = logs.many(1500)
    end = events[-1].time - logs.START
    events += [
        logs.own(end + 1, "exit", "b0", message, error=message),
        logs.own(end + 2, "skipped", "a0", message),
        logs.own(end + 9, "finished", "a0", step=17_400),
    ]
    logs.store(tmp_path, events)
    assert main(["report", str(tmp_path), "--html", str(tmp_path / "report.html")]) == 0
    requests = []
    page.on("request", lambda request: requests.append(request.url))
    page.goto((tmp_path / "report.html").as_uri())
    expect(page.locator("#state")).to_have_class("pill finished")
    for part in ("#faults tbody tr >> nth=0", "#skipped", "#moments"):
        expect(page.locator(part)).to_contain_text(message)
    assert (page.title(), page.locator("img, main script").count()) == ("j: ftkit report", 0)
    expect(page.locator("#hosts tbody tr").first).to_contain_text("host-c300")
    expect(page.locator("#goodput")).to_contain_text("failures 5m 0s")
    expect(page.locator("#lanes .host")).to_have_text(["host-a", "host-b", "host-c"])
    expect(page.locator("#lanes .tick").first).to_have_text(re.compile(r"\d\d:\d\d"))
    assert (page.locator("#lanes rect").count(), page.locator("#lanes circle").count()) == (202, 200)
    page.locator("#faults button").click()
    expect(page.locator("#faults tbody tr")).to_have_count(301)
    red = page.locator("#moments .e-departed").first.evaluate("dot => getComputedStyle(dot).backgroundColor")
    assert red == "rgb(207, 34, 46)"
    expect(page.locator("#moments li").first).to_contain_text("has finished the training")
    expect(page.locator("#moments .dot").first).not_to_have_css("background-color", red)
    assert len(requests) == 1


@pytest.mark.timeout(400)
def test_the_page_follows_a_real_job_on_a_phone_and_outlives_its_etcd(real, own_etcd, page):
    from playwright.sync_api import expect

    page.set_viewport_size({"width": 390, "height": 800})
    real.watch()
    page.goto(real.url)
    expect(page.locator("#state")).to_have_text("no such job")
    real.launch()
    expect(page.locator("#step b")).to_have_text(re.compile(r"\d+ of 4000"))
    expect(page.locator("#epoch b")).to_have_text("1 of 4")
    expect(page.locator("#left b")).to_have_text(re.compile(r"\d+m \d+s"))
    os.kill(min(real.trainers()), signal.SIGKILL)
    expect(page.locator("#faults .c-cause").last).to_have_text("SIGKILL")
    kind, cause, when = (
        page.locator(f"#faults .c-{c}").last.bounding_box() for c in ("kind", "cause", "time")
    )
    assert kind["y"] < cause["y"] < when["y"]
    assert cause["x"] + cause["width"] <= 390
    assert page.locator("#lanes").evaluate("box => box.scrollLeft") > 0
    real.stop()
    expect(page.locator("#state")).to_have_text("stopped")
    own_etcd.stop()
    expect(page.locator("#contact")).to_have_text("")
    page.wait_for_timeout(12_000)
    expect(page.locator("#state")).to_have_text("stopped")
    assert "doctor" not in page.inner_text("body")

    real.watch()
    page.goto(real.url)
    expect(page.locator("#alarm")).to_contain_text(own_etcd.url.rpartition(":")[2])
