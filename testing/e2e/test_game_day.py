"""Causes real faults at a monitored site. Each raises its alert, `doctor` names it, and the runbook's remedy ends it.

The site has a real Prometheus, and a router that only queries.
"""

import json
import random
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from rig import KVINDEX, chart, engines, processes, tools, web
from rig.background import repeating
from rig.certificates import issue
from rig.engines import Vllm
from rig.node import Node
from rig.processes import until
from rig.prometheus import ALERTS_FILE
from rig.requests import completion
from rig.site import MODEL, Engine, Site

pytestmark = pytest.mark.needs(tools.PROMETHEUS)

# The node's own wait of two minutes, the longest shortened rule, and a reserve.
PATIENCE = 300
INDEX_RULES = yaml.safe_load(ALERTS_FILE.read_text())["groups"][0]["rules"]


@pytest.fixture
def site(request):
    site = Site(engines=getattr(request, "param", 2))
    streams = len(site.nodes) * len(site.engines)
    with repeating(site.route, pause=0.2):
        live = 'kvindex_stream_state{state="live"} == 1'
        until(
            "all streams are live", lambda: len(site.prometheus.query(live)) == streams
        )
        yield site


def wait_until(what, observe, is_expected):
    """Polls slowly, because the test shares its cores with the site."""
    deadline = time.monotonic() + PATIENCE
    while not is_expected(seen := observe()):
        assert time.monotonic() < deadline, f"waiting until {what}; last seen: {seen}"
        time.sleep(1)


def doctor(site):
    done = site.command("doctor")
    return " ".join((done.stdout + done.stderr).split())


def expect(site, *alerts, named):
    wait_until(f"{alerts} fire", site.alerts, lambda firing: set(alerts) <= firing)
    wait_until(
        f"doctor says {named!r}",
        lambda: doctor(site),
        lambda text: re.search(named, text),
    )


def expect_quiet(site):
    wait_until("all alerts end", site.alerts, lambda firing: not firing)


def index_panels():
    for panel in json.loads((chart.CHART / "files/dashboard.json").read_text())[
        "panels"
    ]:
        if panel["type"] == "row":
            return
        expression = panel["targets"][0]["expr"].replace("$__rate_interval", "1m")
        yield panel["title"], re.sub(r"\$\w+", ".*", expression)


def panel_value(site, title):
    return float(site.prometheus.query(dict(index_panels())[title])[0]["value"][1])


def test_each_critical_alert_of_the_index_has_a_fault_here():
    for rule in INDEX_RULES:
        if rule["labels"]["severity"] == "critical":
            name = rule["alert"].removeprefix("Kvindex")
            assert f'"{name}"' in Path(__file__).read_text()


def test_a_healthy_site_and_a_rolling_restart_are_quiet(site):
    wait_until(
        "matches are checked",
        lambda: doctor(site),
        lambda text: " 0 failed" in text and "not checked" not in text,
    )
    for title, _ in index_panels():
        assert panel_value(site, title) >= 0, title
    assert panel_value(site, "Quorum") == 1
    # A series that begins at 1 has no increase, so these must exist before their first event.
    # Alerts about calls and connections need a lasting rate anyway.
    for rule in INDEX_RULES:
        for series in re.findall(
            r"(?:increase|rate)\((kvindex_(?!api_|connections_).*?)\[", rule["expr"]
        ):
            assert site.prometheus.query(series), series

    for node in site.nodes:
        node.process.terminate()
        node.process.wait()
        node.start(wait=False)
        site.wait_until_ready(node)
    # Outlast the longest shortened `for`.
    time.sleep(60)
    assert site.alerts('last_over_time(ALERTS{alertstate="firing"}[1h])') == set()


@pytest.mark.parametrize("site", [8], indirect=True)
def test_parallel_questions_a_queue_and_a_scale_down_are_quiet(site):
    def run_quietly(seconds):
        for _ in range(seconds // 10):
            time.sleep(10)
            assert " 0 failed" in (text := doctor(site)), text

    site.parallel_questions = 8
    run_quietly(100)
    site.parallel_questions = 0
    site.queue_seconds = 60
    run_quietly(120)
    site.queue_seconds = 0
    removed = site.engines[2:]
    site.engines = site.engines[:2]
    for engine in removed:
        site.command("unregister", engine.name).check_returncode()
    run_quietly(120)
    assert "not checked" not in doctor(site)
    assert site.alerts('last_over_time(ALERTS{alertstate="firing"}[1h])') == set()


# The more engines there are, the less they reuse once the router scatters the conversations.
@pytest.mark.parametrize("site", [8], indirect=True)
def test_an_extra_first_token(site):
    site.first_tokens = [1]
    expect(site, "PromptsDoNotMatch/prompt_mismatch", named="FAILED .* from token 0 on")
    site.first_tokens = []
    expect_quiet(site)


def test_the_router_loses_the_index(site):
    # Only queries that were steady are missed.
    time.sleep(70)
    site.is_querying = False
    expect(site, "PromptsDoNotMatch/queries_stopped", named="stopped querying")
    site.is_querying = True
    expect_quiet(site)


def test_a_wrong_model_a_wrong_tenant_and_a_missing_right(site):
    site.model = "simulated-v2"
    expect(
        site, "PromptsDoNotMatch/unknown_model", named='"simulated-v2".* are: simulated'
    )
    site.model = MODEL
    expect_quiet(site)
    site.grant("router", "read", "team-a")
    expect(
        site, "PromptsDoNotMatch/unknown_model", named='tenant "team-a" does not have'
    )
    site.grant("router", "schedule", "default")
    expect(
        site, "CallsRefused/token", named='"router", and were refused with status 403'
    )
    site.grant("router", "read", "default")
    expect_quiet(site)


def test_one_stream_is_disconnected_and_another_delivers_nothing(site):
    disconnected, silent = site.engines
    disconnected.restart(events=False)
    idle = Engine()
    idle.serve(list(range(64)))
    site.register(silent, idle.sockets)
    expect(site, "EventsMissing/suspect", named=f"{disconnected.name}, rank 0")
    expect(
        site,
        "EventsMissing/events_stalled",
        named=rf"deliver nothing: {silent.name}\. ",
    )
    assert site.prometheus.query(
        f'kvindex_stream_state{{worker="{silent.name}", state="live"}} == 1'
    )
    disconnected.restart()
    site.register(silent)
    expect_quiet(site)


def test_a_rollout_drops_the_events_flag(site):
    for engine in site.engines:
        engine.restart(events=False)
        site.command("unregister", engine.name).check_returncode()
        site.command(
            "register", engine.name, "--address", engine.address
        ).check_returncode()
    expect(site, "EventsMissing/events_stopped", named="no longer publish KV events")
    for engine in site.engines:
        engine.restart()
        site.register(engine)
    expect_quiet(site)


def test_the_first_refused_files_and_an_expiring_certificate(site):
    files = site.nodes[0].config, site.access, site.secret / "tls.key"
    contents = {file: file.read_text() for file in files}
    for file in files:
        file.write_text("typo = 1\n")
    expect(site, "ConfigRefused/configuration", named="changed configuration")
    expect(site, "ConfigRefused/access_file", named="changed access file")
    expect(site, "ConfigRefused/certificate", named="changed public certificate")
    for file, text in contents.items():
        file.write_text(text)
    expect_quiet(site)

    issue(site.secret, "localhost", days=1, age_days=29)
    wait_until(
        "the alert fires", site.alerts, lambda firing: "CertificateExpires" in firing
    )
    assert "renew it" in site.command("doctor", "--config", site.nodes[0].config).stdout
    issue(site.secret, "localhost")
    expect_quiet(site)


def test_a_lost_volume(site):
    node = site.nodes[2]
    site.disks[2].rename(site.folder / "unmounted")
    expect(site, "DiskFails", named="FAILED disk")
    processes.kill(node.process)
    node.start(wait=False)
    site.wait_until_ready(node)
    expect_quiet(site)


def lose(site, *numbers):
    for number in numbers:
        processes.kill(site.nodes[number].process)
        shutil.rmtree(site.disks[number])


def test_one_dead_voter_and_then_a_lost_quorum(site):
    lose(site, 2)
    expect(site, "QuorumAtRisk/peer_unreachable", named="cluster remove")
    lose(site, 1)
    expect(site, "ShardWithoutLeader", named="cluster recover")
    assert "cluster remove" not in doctor(site)
    assert panel_value(site, "Quorum") == 0
    site.consistency = "linearizable"
    expect(site, "CallsFail", named="FAILED cluster")
    site.consistency = "local"

    processes.kill(site.nodes[0].process)
    processes.run(KVINDEX, "cluster", "recover", "--data-dir", site.disks[0], "--yes")
    for node in site.nodes:
        node.start(wait=False)
        site.wait_until_ready(node)
    expect_quiet(site)


def test_all_nodes_are_lost_and_return_empty(site):
    backup = site.folder / "workers.json"
    backup.write_text(site.command("workers", "--output", "json").stdout)
    lose(site, 0, 1, 2)
    expect(site, "AllDown", named="refused")
    for node in site.nodes:
        node.start(wait=False)
    expect(site, "EnginesMissing/no_workers", named="none is registered")
    site.command("register", "--file", backup).check_returncode()
    expect_quiet(site)


@pytest.mark.needs(tools.VLLM, tools.MODEL_FILES)
def test_real_vllm_exposes_a_missing_first_token_and_equal_prompts_are_quiet():
    engine = Vllm().wait_until_ready()
    right = Node(engine.address)
    wrong = Node(engine.address)
    until("both nodes follow the engine", lambda: right.workers() and wrong.workers())

    def verdict(node):
        return node.call("/v1/hits")["models"][0]

    def converse():
        prompt = []
        for _ in range(2):
            prompt += random.choices(range(100, 30_000), k=96)
            for _ in range(8):
                right.match(engines.MODEL, prompt)
                wrong.match(engines.MODEL, prompt[1:])
            request = completion(prompt, max_tokens=1)
            with ThreadPoolExecutor(8) as pool:
                calls = [
                    pool.submit(web.call, engine.address, *request) for _ in range(8)
                ]
            for call in calls:
                call.result()
        assert not any(found["alarm"] for found in verdict(right)["findings"])
        has_alarm = any(found["alarm"] for found in verdict(wrong)["findings"])
        return has_alarm and not verdict(right)["not_checked"]

    until("only the wrong queries raise the alarm", converse, PATIENCE)
    assert "from token 0 on" in " ".join(
        wrong.command("doctor", check=False).stdout.split()
    )
    right.command("doctor")
