"""Alert rules and the dashboard: they use metrics that exist, and a real Prometheus answers every query."""

import contextlib
import importlib
import json
import re
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path

import pytest
import yaml
from calls import create, publish, until
from deploy_tools import DEPLOY, program, run
from harness import Server
from ports import free_port

MONITORING = DEPLOY / "monitoring"
ALERTS = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"][0]["rules"]
METRIC = re.compile(r"\b(?:liftbridge|process|python)_\w+")
# Without failures and groups, these have nothing to show.
EMPTY = {"Problems", "Lag", "Lag in seconds", "Stuck", "Lost messages", "Checked"}
# Other tests may fill the same disk, or take the processor from the server.
CAUSED_BY_OTHER_TESTS = {"LiftbridgeDiskFills", "LiftbridgeLoopLate", "LiftbridgeAcksSlow"}


def queries():
    """Each query of the dashboard with the title of its panel."""
    panels = json.loads((MONITORING / "grafana-dashboard.json").read_text())["panels"]
    return [(panel["title"], target["expr"]) for panel in panels for target in panel.get("targets", ())]


def test_the_dashboard_is_the_one_that_its_source_makes(monkeypatch):
    monkeypatch.syspath_prepend(MONITORING)
    made = importlib.import_module("dashboard").text()
    assert (MONITORING / "grafana-dashboard.json").read_text() == made, "run deploy/monitoring/dashboard.py"


def test_panels_do_not_overlap():
    taken = set()
    for panel in json.loads((MONITORING / "grafana-dashboard.json").read_text())["panels"]:
        place = panel["gridPos"]
        cells = {(x + place["x"], y + place["y"]) for x in range(place["w"]) for y in range(place["h"])}
        assert not cells & taken and max(x for x, _ in cells) < 24
        taken |= cells


def test_every_metric_is_documented():
    """And tests/broker/obs/test_obs_endpoint.py sees that each documented one is there."""
    documented = set(
        re.findall(r"^\| `(\w+)` \|", (DEPLOY.parent / "docs/reference/metrics.md").read_text(), re.MULTILINE)
    )
    expressions = [rule["expr"] for rule in ALERTS] + [query for _, query in queries()]
    used = {re.sub("_bucket$", "", name) for text in expressions for name in METRIC.findall(text)}
    assert used - {"liftbridge"} <= documented


def test_the_alerts_fire_when_they_should():
    assert "SUCCESS" in run("promtool", "test", "rules", "alerts_test.yml", cwd=MONITORING)
    assert "SUCCESS" in run("promtool", "check", "rules", "alerts.yml", cwd=MONITORING)


class Prometheus:
    """A Prometheus that scrapes one server."""

    def __init__(self, directory: Path, target: str) -> None:
        self.address = f"127.0.0.1:{free_port()}"
        scrape = {"job_name": "liftbridge", "static_configs": [{"targets": [target]}]}
        config = {
            "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
            "scrape_configs": [scrape],
            "rule_files": [str(MONITORING / "alerts.yml")],
        }
        (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
        self.process = subprocess.Popen(
            [
                program("prometheus"),
                f"--config.file={directory / 'prometheus.yml'}",
                f"--storage.tsdb.path={directory / 'tsdb'}",
                f"--web.listen-address={self.address}",
            ],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def get(self, path, **parameters):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=30) as answer:
            return json.load(answer)["data"]

    def query(self, text):
        return self.get("query", query=text)["result"]

    def has(self, text):
        """Whether a query has a result. False while Prometheus starts."""
        with contextlib.suppress(OSError):
            return bool(self.query(text))
        return False


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory):
    program("prometheus")
    directory = tmp_path_factory.mktemp("prometheus")
    with Server(directory / "server", {"http.listen": "127.0.0.1:0"}) as server:
        api = server.api()
        create(api, "orders")
        publish(api, "orders", b"first")
        server.wait_log("metrics and health at")
        target = re.search(r"metrics and health at http://(\S+)", server.log)[1]
        running = Prometheus(directory, target)
        try:
            until(lambda: running.has("rate(liftbridge_messages_received_total[5m])"))
            publish(api, "orders", b"second")
            until(lambda: running.has("increase(liftbridge_ack_seconds_count[5m]) > 0"))
            yield running
        finally:
            running.process.terminate()
            running.process.wait(30)


def test_a_real_prometheus_answers_every_query_of_the_dashboard(prometheus):
    for title, query in queries():
        for variable, value in {"$__rate_interval": "5m", "$job": ".+", "$instance": ".+"}.items():
            query = query.replace(variable, value)
        # After a scrape that has timed out, the series are stale until the next one.
        until(
            lambda query=query, title=title: prometheus.query(query) or title in EMPTY, describe=query.__str__
        )


def test_a_healthy_server_raises_no_alert(prometheus):
    (group,) = prometheus.get("rules")["groups"]
    until(lambda: all(rule["health"] == "ok" for rule in prometheus.get("rules")["groups"][0]["rules"]))
    assert len(group["rules"]) == len(ALERTS)

    def pending():
        return {alert["labels"]["alertname"] for alert in prometheus.get("alerts")["alerts"]}

    # A scrape that has timed out makes the server count as down until the next one.
    until(lambda: pending() <= CAUSED_BY_OTHER_TESTS, describe=lambda: str(pending()))
