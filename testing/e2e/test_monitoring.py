"""Alerts, runbook and dashboard. Every expression runs in a Prometheus that scrapes three nodes and a picker."""

import contextlib
import json
import re
from urllib.parse import urlencode

import pytest
import yaml

from rig import KVINDEX, ROOT, chart, processes, tools, web
from rig.endpoints import SimulatedEngine
from rig.gateway import PATIENT, Envoy, Picker
from rig.kubefake import Kubefake
from rig.node import start_cluster
from rig.processes import ports, until

PROMTOOL = tools.PROMETHEUS / "usr/bin/promtool"
ALERTS_FILE = chart.CHART / "files/alerts.yaml"
TESTS_FILE = ROOT / "deploy/monitoring/alerts_test.yaml"
ALERTS = {
    rule["alert"]: rule
    for group in yaml.safe_load(ALERTS_FILE.read_text())["groups"]
    for rule in group["rules"]
}
DASHBOARD = json.loads((chart.CHART / "files/dashboard.json").read_text())
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
QUERIES = [
    (panel["title"], target["expr"]) for panel in PANELS for target in panel["targets"]
]
# Metrics that healthy processes may lack.
CONDITIONAL = set(
    re.findall(
        r"^(\w+):",
        (ROOT / "deploy/monitoring/conditional-metrics.txt").read_text(),
        re.M,
    )
)


def metrics_in(*expressions):
    return set(re.findall(r"\bkvindex_\w+", " ".join(expressions)))


USED = metrics_in(
    *(expression for _, expression in QUERIES),
    *(rule["expr"] for rule in ALERTS.values()),
)


def sources(crate):
    return "".join(path.read_text() for path in (ROOT / crate / "src").rglob("*.rs"))


def test_each_alert_links_to_its_entry_in_the_runbook():
    assert set(
        re.findall(r"^### (Kvindex\w+)$", (ROOT / "docs/runbook.md").read_text(), re.M)
    ) == set(ALERTS)
    for name, rule in ALERTS.items():
        assert rule["annotations"]["runbook_url"] == f"docs/runbook.md#{name.lower()}"


def test_each_alert_has_a_case_in_which_it_fires_and_one_in_which_it_does_not():
    cases = [
        case
        for test in yaml.safe_load(TESTS_FILE.read_text())["tests"]
        for case in test["alert_rule_test"]
    ]
    assert {case["alertname"] for case in cases if case["exp_alerts"]} == set(ALERTS)
    assert {case["alertname"] for case in cases if not case["exp_alerts"]} == set(
        ALERTS
    )


@pytest.mark.needs(tools.PROMETHEUS)
def test_alerts_pass_their_cases():
    processes.run(PROMTOOL, "check", "rules", ALERTS_FILE)
    processes.run(PROMTOOL, "test", "rules", TESTS_FILE)


def test_each_panel_has_its_own_id_and_a_description():
    assert len({panel["id"] for panel in DASHBOARD["panels"]}) == len(
        DASHBOARD["panels"]
    )
    assert [panel["title"] for panel in PANELS if not panel.get("description")] == []


def test_conditional_metrics_are_used_and_registered():
    assert CONDITIONAL <= USED
    text = sources("kvindex-server") + sources("crates/net")
    for metric in CONDITIONAL:
        # The first words may be the prefix of a registry.
        words = re.sub(r"^kvindex_|_total$|_bucket$", "", metric).split("_")
        assert any(
            f'"{"_".join(words[first:])}"' in text
            for first in range(max(1, len(words) - 1))
        ), metric


def test_alerts_name_only_reasons_that_the_picker_has():
    """Most reasons have no series until they occur."""
    expressions = " ".join(rule["expr"] for rule in ALERTS.values())
    reasons = "|".join(
        re.findall(r'kvindex_picker_\w+\{reason[=!]~"(.*?)"', expressions)
    ).split("|")
    # A reason is the name of a variant, in snake case.
    enums = re.findall(
        r"enum (?:Blind|Refusal)Reason \{(.*?)^\}",
        sources("kvindex-gateway"),
        re.M | re.S,
    )
    known = {
        re.sub(r"\B([A-Z])", r"_\1", variant).lower()
        for variant in re.findall(r"^ +(\w+),$", "".join(enums), re.M)
    }
    assert [reason for reason in reasons if reason not in known] == []


class Prometheus:
    """Scrapes the addresses of these jobs, and evaluates the alerts."""

    def __init__(self, jobs):
        self.address = f"127.0.0.1:{next(ports)}"
        scrapes = [
            {
                "job_name": job,
                "static_configs": [
                    {"targets": addresses, "labels": {"namespace": "test"}}
                ],
            }
            for job, addresses in jobs.items()
        ]
        intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        config = processes.folder() / "prometheus.json"
        config.write_text(
            json.dumps(
                {
                    "global": intervals,
                    "rule_files": [str(ALERTS_FILE)],
                    "scrape_configs": scrapes,
                }
            )
        )
        flags = [
            f"--config.file={config}",
            "--storage.tsdb.path=tsdb",
            f"--web.listen-address={self.address}",
        ]
        process = processes.start(
            "prometheus", tools.PROMETHEUS / "usr/bin/prometheus", *flags
        )
        until(
            "Prometheus is ready",
            lambda: web.call(self.address, "/-/ready"),
            process=process,
        )
        self.jobs = jobs

    def get(self, path, **parameters):
        return json.loads(
            web.call(self.address, f"/api/v1/{path}?{urlencode(parameters)}")
        )["data"]

    def query(self, expression):
        return self.get("query", query=expression)["result"]

    def rules(self):
        return [
            rule for group in self.get("rules")["groups"] for rule in group["rules"]
        ]

    def expand(self, expression):
        """Replaces the dashboard's variables as Grafana does if `All` is selected."""
        for variable in DASHBOARD["templating"]["list"]:
            if f"${variable['name']}" in expression:
                expression = expression.replace(
                    f"${variable['name']}", self.all_values(variable)
                )
        return expression.replace("$__rate_interval", "1m")

    def all_values(self, variable):
        series, label = re.fullmatch(
            r"label_values\((.*), (\w+)\)", variable["query"]["query"]
        ).groups()
        return variable.get("allValue") or "|".join(
            {row["metric"][label] for row in self.query(self.expand(series))}
        )

    def empty_panels(self):
        """Yields the queries that should have data and have none. Raises `OSError` for an invalid one."""
        for title, expression in QUERIES:
            # Some panels show only errors, or an optional cap.
            may_be_empty = metrics_in(expression) & CONDITIONAL or re.search(
                r"==|> 0$", expression
            )
            if not self.query(self.expand(expression)) and not may_be_empty:
                yield title, expression


def send_requests(nodes, envoy):
    """Sends valid and invalid requests."""
    question = {"prompt": {"model": "demo-model", "token_ids": list(range(64))}}
    for node in nodes:
        node.call("/v1/match", question)
        node.call("/v1/explain", question)
        web.send(node.address, "/v1/match", {}).close()
    chat = {
        "model": "simulated",
        "max_tokens": 1,
        "messages": [{"role": "user", "content": "a long story " * 200}],
    }
    for body, status in (chat, 200), (chat | {"stream": True}, 200), (b"[]", 400):
        with envoy.send(body) as response:
            response.read()
        assert response.status == status


@pytest.fixture(scope="module")
def prometheus():
    """A Prometheus that has seen traffic. Its jobs have the names that the chart's ServiceMonitors give them."""
    # Discovery exports its metrics even without engines.
    discovery = [
        "--discovery-source",
        "kubernetes",
        "--discovery-pod-selector",
        "app=engine",
    ]
    nodes = start_cluster(*discovery, env={"KUBECONFIG": Kubefake([]).kubeconfig})
    picker = Picker(nodes[0], "--plaintext", *PATIENT)
    prometheus = Prometheus(
        {
            "kvindex-peers": [node.address for node in nodes],
            "kvindex-picker": [picker.admin],
        }
    )
    flags = [
        "--rate",
        5,
        "--linger",
        "600s",
        "--register",
        f"http://{nodes[0].address}",
    ]
    processes.start(
        "replay", KVINDEX, "replay", ROOT / "crates/demo/cases/basic", *flags
    )
    SimulatedEngine(nodes[0])
    picker.wait("endpoints", 1)
    envoy = Envoy([picker])

    def has_data():
        send_requests(nodes, envoy)
        return not any(prometheus.empty_panels())

    # The tests say which panel stayed empty.
    with contextlib.suppress(TimeoutError):
        until("all panels have data", has_data)
    return prometheus


@pytest.mark.needs(tools.PROMETHEUS, tools.ENVOY)
class TestLive:
    def test_promtool_reads_the_metrics(self, prometheus):
        for address, *_ in prometheus.jobs.values():
            done = processes.run(
                PROMTOOL,
                "check",
                "metrics",
                input=web.call(address, "/metrics"),
                check=False,
            )
            # Status 3 means lint warnings: promtool objects to OpenMetrics' counter names without _total.
            assert done.returncode in (0, 3), done.stderr

    def test_only_the_conditional_metrics_are_missing(self, prometheus):
        missing = USED - set(prometheus.get("label/__name__/values"))
        # On a busy machine, the path between two healthy nodes may change its state.
        assert missing | {"kvindex_degrade_state_transitions_total"} == CONDITIONAL

    def test_panels_have_data(self, prometheus):
        assert list(prometheus.empty_panels()) == []

    def test_pickers_do_not_count_as_nodes(self, prometheus):
        for title, count in ("Reachable nodes", "3"), ("Reachable pickers", "1"):
            targets = prometheus.expand(dict(QUERIES)[title]).replace("sum(", "count(")
            assert prometheus.query(targets)[0]["value"][1] == count

    def test_alerts_are_evaluated_and_none_fires(self, prometheus):
        before = {rule["name"]: rule["lastEvaluation"] for rule in prometheus.rules()}

        def are_evaluated():
            return all(
                rule["lastEvaluation"] != before[rule["name"]]
                for rule in prometheus.rules()
            )

        until("all alerts are evaluated again", are_evaluated)
        assert set(before) == set(ALERTS)
        assert [
            rule
            for rule in prometheus.rules()
            if rule["health"] != "ok" or rule["state"] == "firing"
        ] == []
