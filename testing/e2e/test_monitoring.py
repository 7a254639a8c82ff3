"""Alerts, runbook and dashboards. Every expression runs in a Prometheus that scrapes nodes, a picker and a router.

Each alert has its runbook entry, and each panel has data.
"""

import contextlib
import json
import re

import pytest
import yaml

from rig import KVINDEX, ROOT, chart, processes, tools, web
from rig.endpoints import EchoEngine, SimulatedEngine
from rig.gateway import PATIENT, Envoy, Picker, Router
from rig.kubefake import Kubefake
from rig.node import start_cluster
from rig.processes import until
from rig.prometheus import ALERTS_FILE, Prometheus
from rig.reference import registered_metrics

PROMTOOL = tools.PROMETHEUS / "usr/bin/promtool"
TESTS_FILE = ROOT / "deploy/monitoring/alerts_test.yaml"
ALERTS = {
    rule["alert"]: rule
    for group in yaml.safe_load(ALERTS_FILE.read_text())["groups"]
    for rule in group["rules"]
}


class Dashboard:
    def __init__(self, name):
        content = json.loads((chart.CHART / "files" / name).read_text())
        self.uid = content["uid"]
        self.variables = content["templating"]["list"]
        self.ids = [panel["id"] for panel in content["panels"]]
        self.panels = [panel for panel in content["panels"] if panel["type"] != "row"]
        self.queries = [
            (panel["title"], target["expr"])
            for panel in self.panels
            for target in panel["targets"]
        ]


OVERVIEW = Dashboard("dashboard.json")
INTERNALS = Dashboard("dashboard-internals.json")
EXPRESSIONS = [
    *(expression for _, expression in OVERVIEW.queries + INTERNALS.queries),
    *(rule["expr"] for rule in ALERTS.values()),
]
# A router forwards its requests itself, so it lacks this metric.
PICKER_ONLY_METRIC = "kvindex_picker_served_total"
PLUGIN_METRIC = "kvindex_plugin_requests_total"
FRONTS = ["picker", "router"]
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


USED = metrics_in(*EXPRESSIONS)


def sources(crate):
    return "".join(path.read_text() for path in (ROOT / crate / "src").rglob("*.rs"))


def test_each_alert_links_to_its_entry_in_the_runbook():
    assert set(
        re.findall(
            r"^### (Kvindex\w+)$", (ROOT / "docs/operate/runbook.md").read_text(), re.M
        )
    ) == set(ALERTS)
    for name, rule in ALERTS.items():
        assert (
            rule["annotations"]["runbook_url"]
            == f"docs/operate/runbook.md#{name.lower()}"
        )


def test_each_cause_has_a_case_and_a_remedy():
    runbook = (ROOT / "docs/operate/runbook.md").read_text()
    fired = {
        (case["alertname"], alert["exp_labels"].get("cause"))
        for test in yaml.safe_load(TESTS_FILE.read_text())["tests"]
        for case in test["alert_rule_test"]
        for alert in case["exp_alerts"]
    }
    for name, rule in ALERTS.items():
        entry = runbook.split(f"### {name}\n")[1].split("\n#")[0]
        for cause in re.findall(r'"cause", "(\w+)"', rule["expr"]):
            assert (name, cause) in fired
            assert f"`{cause}`" in entry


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


@pytest.mark.needs(tools.PROMETHEUS)
def test_alerts_pass_the_cases_of_pickers_with_routers(folder):
    text = TESTS_FILE.read_text()
    text = text.replace("kvindex_picker_", "kvindex_router_")
    text = text.replace("kvindex-picker", "kvindex-router")
    tests = yaml.safe_load(text) | {"rule_files": [str(ALERTS_FILE)]}
    tests["tests"] = [
        test
        for test in tests["tests"]
        if "kvindex-router" in str(test) and "_served_total" not in str(test)
    ]
    (folder / "routers.yaml").write_text(yaml.safe_dump(tests))
    processes.run(PROMTOOL, "test", "rules", folder / "routers.yaml")


def test_each_expression_about_pickers_covers_routers():
    for expression in EXPRESSIONS:
        shared = expression.replace(f"rate({PICKER_ONLY_METRIC}", "")
        of_pickers = re.findall(r"kvindex_picker_(\w+)", shared)
        assert of_pickers == re.findall(r"kvindex_router_(\w+)", expression), expression


def test_each_panel_has_its_own_id_and_a_description():
    assert OVERVIEW.uid != INTERNALS.uid
    for dashboard in OVERVIEW, INTERNALS:
        assert len(set(dashboard.ids)) == len(dashboard.ids)
        assert [
            panel["title"] for panel in dashboard.panels if not panel.get("description")
        ] == []


def test_the_first_dashboard_is_short_and_begins_with_the_index():
    top_row = [panel for panel in OVERVIEW.panels if panel["gridPos"]["y"] == 0]
    assert [panel["title"] for panel in top_row] == [
        "Matched share",
        "Hit rate",
        "Quorum",
    ]
    assert len(OVERVIEW.panels) <= 17


def test_conditional_metrics_are_used_and_registered():
    assert CONDITIONAL <= USED
    registered = dict(registered_metrics())
    assert (
        PLUGIN_METRIC in (ROOT / "integrations/llm-d/producer/metrics.go").read_text()
    )
    for metric in CONDITIONAL - {PLUGIN_METRIC}:
        of_picker = metric.replace("kvindex_router_", "kvindex_picker_")
        assert re.sub(r"_total$|_bucket$", "", of_picker) in registered


def test_alerts_name_only_reasons_that_exist():
    """Most reasons have no series until they occur."""
    expressions = " ".join(rule["expr"] for rule in ALERTS.values())
    reasons = "|".join(
        re.findall(r'kvindex_router_\w+", reason[=!]~"(.*?)"', expressions)
    ).split("|")
    # A reason is the name of a variant, in snake case.
    enums = re.findall(
        r"enum (?:Blind|Refusal)Reason \{(.*?)^\}",
        sources("router/gateway") + sources("crates/engines"),
        re.M | re.S,
    )
    known = {
        re.sub(r"\B([A-Z])", r"_\1", variant).lower()
        for variant in re.findall(r"^ +(\w+),$", "".join(enums), re.M)
    }
    assert [reason for reason in reasons if reason not in known] == []


class DashboardPrometheus(Prometheus):
    """Also evaluates the panels of the dashboards."""

    def expand(self, dashboard, expression, **selected):
        """Replaces a dashboard's variables as Grafana does. Those that are not `selected` have the value `All`."""
        for variable in dashboard.variables:
            name = variable["name"]
            if f"${name}" in expression:
                value = selected.get(name) or self.all_values(dashboard, variable)
                expression = expression.replace(f"${name}", value)
        return expression.replace("$__rate_interval", "1m")

    def choices(self, dashboard, variable):
        series, label = re.fullmatch(
            r"label_values\((.*), (\w+)\)", variable["query"]["query"]
        ).groups()
        rows = self.query(self.expand(dashboard, series))
        return {row["metric"][label] for row in rows}

    def all_values(self, dashboard, variable):
        return variable.get("allValue") or "|".join(self.choices(dashboard, variable))

    def overview_value(self, title, model):
        """Returns the number in a panel of the first dashboard; `None` if the panel is empty."""
        expression = self.expand(OVERVIEW, dict(OVERVIEW.queries)[title], model=model)
        rows = self.query(expression)
        return float(rows[0]["value"][1]) if rows else None

    def empty_panels(self, fronts):
        """Yields the queries that have no data, but should with only these fronts. Raises `OSError` for an invalid one."""
        for dashboard in OVERVIEW, INTERNALS:
            for title, expression in dashboard.queries:
                # Some panels show only errors, or an optional cap.
                may_be_empty = dashboard is INTERNALS and (
                    metrics_in(expression) & CONDITIONAL
                    or re.search(r"==|> 0$", expression)
                )
                may_be_empty = may_be_empty or metrics_in(expression) <= CONDITIONAL
                for absent in set(FRONTS) - set(fronts):
                    expression = expression.replace(f"kvindex_{absent}_", "absent_")
                rows = self.query(self.expand(dashboard, expression))
                values = {row["value"][1] for row in rows}
                if dashboard is OVERVIEW:
                    values -= {"NaN"}
                if not values and not may_be_empty:
                    yield title, expression


class CountingEngine(EchoEngine):
    """An engine without KV events, whose counters show a hit rate of 75 %. Its responses have no `usage`."""

    def __init__(self, node):
        super().__init__()
        self.prompt_tokens = 0
        self.count_prompt()
        worker = {"worker_id": "counting", "model": "plain", "address": self.address}
        node.change("/v1/workers", worker)

    def count_prompt(self):
        self.prompt_tokens += 400
        self.other_metrics = (
            f"vllm:prompt_tokens_total {self.prompt_tokens}\n"
            f"vllm:prompt_tokens_cached_total {self.prompt_tokens * 3 // 4}\n"
            'vllm:num_requests_running{engine="0"} 0.0\n'
        )


def send_requests(nodes, addresses):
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
    requests = [
        (chat, 200),
        (chat | {"stream": True}, 200),
        (chat | {"model": "plain"}, 200),
        (b"[]", 400),
    ]
    for address in addresses:
        for body, status in requests:
            with web.send(address, "/v1/chat/completions", body) as response:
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
    router = Router(nodes[0], *PATIENT)
    prometheus = DashboardPrometheus(
        {
            "kvindex-peers": [node.address for node in nodes],
            "kvindex-picker": [picker.admin],
            "kvindex-router": [router.admin],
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
        "replay", KVINDEX, "replay", ROOT / "crates/emulator/cases/basic", *flags
    )
    SimulatedEngine(nodes[0])
    counting = CountingEngine(nodes[0])
    picker.wait("endpoints", 2)
    router.wait("endpoints", 2)
    envoy = Envoy([picker])

    def has_data():
        send_requests(nodes, [envoy.address, router.address])
        counting.count_prompt()
        return not any(any(prometheus.empty_panels([front])) for front in FRONTS)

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
        missing.add("kvindex_degrade_state_transitions_total")
        # The replayed engines evict blocks.
        assert missing == CONDITIONAL - {"kvindex_cache_eviction_age_seconds"}

    @pytest.mark.parametrize("fronts", [["picker"], ["router"], FRONTS], ids="+".join)
    def test_panels_have_data(self, prometheus, fronts):
        assert list(prometheus.empty_panels(fronts)) == []

    def test_the_hit_rate_is_that_of_the_engines_or_absent(self, prometheus):
        assert prometheus.overview_value("Hit rate", "plain") == pytest.approx(
            0.75, abs=0.02
        )
        # The simulated engine has no counters.
        assert prometheus.overview_value("Hit rate", "simulated") is None

    def test_errors_are_zero_only_for_a_model_with_requests(self, prometheus):
        until(
            "the invalid requests count",
            lambda: prometheus.overview_value("Errors", ".*") > 0,
        )
        assert prometheus.overview_value("Errors", "simulated") == 0
        assert prometheus.overview_value("Errors", "demo-model") is None

    def test_the_first_dashboard_offers_all_models(self, prometheus):
        models = prometheus.choices(OVERVIEW, OVERVIEW.variables[-1])
        assert models == {"demo-model", "plain", "simulated"}

    def test_routers_and_pickers_do_not_count_as_nodes(self, prometheus):
        counts = {"Reachable nodes": "3", "Reachable routers and pickers": "2"}
        for title, count in counts.items():
            expression = prometheus.expand(INTERNALS, dict(INTERNALS.queries)[title])
            targets = prometheus.query(expression.replace("sum(", "count("))
            assert targets[0]["value"][1] == count

    def test_an_engine_without_events_has_no_series_that_could_page(self, prometheus):
        assert (
            prometheus.query('{__name__=~"kvindex_stream_.*", worker="counting"}') == []
        )
        checks = 'kvindex_prompt_checks_total{model="plain"} > 0'
        assert prometheus.query(checks) == []
        blind = 'kvindex_router_blind_total{reason="not_indexed"} > 0'
        assert prometheus.query(blind) != []

    def test_a_fleet_without_peer_tiers_has_no_series_about_pulls(self, prometheus):
        for label in "__name__", "reason", "bin":
            assert prometheus.query(f'{{{label}=~".*pull.*", job=~".+"}}') == []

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
