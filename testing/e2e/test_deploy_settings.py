"""The settings in deploy/ against the binary: those of the chart, the compose file and the systemd unit.

Nodes and the router run with these settings.
"""

import gzip
import json
import os
import re
import shlex

import pytest
import yaml

from rig import KVINDEX, ROOT, chart, processes, tools, web
from rig.kubefake import Kubefake
from rig.node import Node, start_cluster
from rig.processes import ports, until

DEPLOY = ROOT / "deploy"
DEFAULT_NODE = "127.0.0.1:9590"
# Settings that the chart derives from other values, so they cannot be set under `config`.
DERIVED_KEYS = {
    *("server.listen", "server.advertise", "server.data_dir", "server.metrics_listen"),
    *(
        "cluster.listen",
        "cluster.advertise",
        "cluster.peers",
        "cluster.size",
        "cluster.allow_plaintext",
        "access.file",
    ),
    *("tls.cert", "tls.key", "tls.client_ca", "tls.client_auth"),
    *("tls.peer_cert", "tls.peer_key", "tls.peer_ca", "tls.peer_name"),
}
# Variables that are no settings of a node.
OTHER_VARIABLES = {
    "KVINDEX_CONFIG",
    "KVINDEX_SERVER",
    "KVINDEX_CA",
    "KVINDEX_SERVER_NAME",
    "KVINDEX_TOKEN_FILE",
}


@pytest.fixture(scope="module")
def keys():
    """The binary's settings, each with True if a running node applies a change."""
    table = processes.run(KVINDEX, "config", "keys").stdout
    return {
        key: bool(star)
        for key, star in re.findall(r"^\| `(\w+\.\w+)`( \*)? \|", table, re.M)
    }


def assert_accepted(variables):
    """Asserts that a node accepts this environment, and that each of its variables sets a key."""
    printed = processes.run(
        KVINDEX, "config", "show", "-o", "json", env=variables
    ).stdout
    origins = {setting["origin"] for setting in json.loads(printed).values()}
    assert {
        name for name in variables if name.startswith("KVINDEX_")
    } - OTHER_VARIABLES <= origins


def config_schema():
    """Returns the schema of the chart's `config`: the binary's, without the keys that the chart derives."""
    sections = json.loads(processes.run(KVINDEX, "config", "schema").stdout)[
        "properties"
    ]
    for key in DERIVED_KEYS:
        section, name = key.split(".")
        del sections[section]["properties"][name]
    # YAML parses an unquoted off as false.
    sections["discovery"]["properties"]["source"]["enum"].append(False)
    offered = {
        name: section for name, section in sections.items() if section["properties"]
    }
    return {"type": "object", "additionalProperties": False, "properties": offered}


def test_charts_schema_is_generated_from_the_settings(assert_current):
    path = chart.CHART / "values.schema.json"
    generated = json.dumps(config_schema(), indent=2).replace("\n", "\n    ")
    config_section = re.compile(r'(?s)(?<=\n    "config": ).*?\n    }')
    text, sections = config_section.subn(lambda _: generated, path.read_text())
    assert sections == 1
    assert_current(path, text)


def test_chart_knows_which_settings_need_no_restart(keys):
    template = (chart.CHART / "templates/_config.tpl").read_text()
    listed = json.loads(
        re.search(r'define "kvindex.liveKeys" -}}\n(.*)\n', template)[1]
    )
    assert {key: key in listed or key.startswith("discovery.") for key in keys} == keys


@pytest.mark.needs(tools.HELM)
@pytest.mark.parametrize("example", chart.examples())
def test_node_accepts_the_charts_settings(example, folder):
    (folder / "kvindex.toml").write_text(chart.node_config(example))
    variables = chart.node_variables(example)
    assert_accepted(variables | {"KVINDEX_CONFIG": folder / "kvindex.toml"})


@pytest.mark.needs(tools.HELM)
@pytest.mark.parametrize(
    "file", sorted(DEPLOY.glob("helm/pods/*.yaml")), ids=lambda file: file.stem
)
def test_values_of_a_serving_stack_find_its_engine_and_allow_its_ports(file):
    api = Kubefake([yaml.safe_load(file.read_text())])
    discovery = re.search(
        r"^\[discovery\]\n(?:\w.*\n?)*", chart.node_config(file.stem), re.M
    )[0]
    [worker] = until(
        "a worker is found",
        Node(config=discovery, env={"KUBECONFIG": api.kubeconfig}).workers,
    )
    assert (worker["model"], worker["address"], worker["role"]) == (
        "Qwen3-8B",
        "127.0.0.7:8000",
        "aggregate",
    )

    egress = chart.objects(chart.rendered(file.stem))["NetworkPolicy", "kvindex"][
        "spec"
    ]["egress"]
    ranges = [
        (port["port"], port["endPort"])
        for rule in egress
        for port in rule["ports"]
        if "endPort" in port
    ]
    for address in (
        worker["address"],
        worker["streams"][0]["endpoint"],
        worker["streams"][0]["replay_endpoint"],
    ):
        assert any(
            first <= int(address.split(":")[-1]) <= last for first, last in ranges
        ), address


def infernex_pod(number, events, replay):
    labels = {"openfuyao.com/pdRole": "aggregate", "openfuyao.com/model": "demo-model"}
    named = {"http": 8000 + number, "zmq-pub": events, "zmq-replay": replay}
    container = {
        "name": "engine",
        "ports": [
            {"name": name, "containerPort": port} for name, port in named.items()
        ],
    }
    metadata = {
        "name": f"engine-{number}",
        "namespace": chart.NAMESPACE,
        "labels": labels,
    }
    return {
        "kind": "Pod",
        "metadata": metadata,
        "spec": {"containers": [container]},
        "status": {"podIP": "127.0.0.1"},
    }


@pytest.mark.needs(tools.HELM)
def test_cluster_with_the_charts_file_follows_the_engines_of_pods():
    events = [next(ports), next(ports)]
    replays = [next(ports), next(ports)]
    api = Kubefake(
        [infernex_pod(number, events[number], replays[number]) for number in range(2)]
    )
    recording = ROOT / "crates/emulator/cases/basic"
    flags = ["--port", events[0], "--replay-port", replays[0], "--linger", "600s"]
    processes.start("engines", KVINDEX, "replay", recording, *flags)
    with gzip.open(f"{recording}.requests.jsonl.gz") as lines:
        prompt = [
            row["tokens"]
            for row in map(json.loads, lines)
            if len(row.get("tokens", [])) > 64
        ][-1]
    env = {"KUBECONFIG": api.kubeconfig}
    metrics = "--metrics-listen", "127.0.0.1:0"
    nodes = start_cluster(*metrics, config=chart.node_config("infernex"), env=env)

    def matches(node):
        return len(node.workers()) == 2 and any(
            row["matched_blocks"] for row in node.match("demo-model", prompt)
        )

    until(
        "all nodes know both workers and the last long prompt",
        lambda: all(map(matches, nodes)),
    )
    nodes[1].command("cluster", "status")
    in_pod = env | chart.node_variables("infernex")
    assert (
        "engine-1"
        in processes.run(
            KVINDEX, "discover", "--config", nodes[0].config, "--explain", env=in_pod
        ).stdout
    )

    api.delete(f"/api/v1/namespaces/{chart.NAMESPACE}/pods/engine-0")
    until(
        "all nodes have removed the worker",
        lambda: all(len(node.workers()) == 1 for node in nodes),
    )


def compose_services(name):
    return yaml.safe_load((DEPLOY / "compose" / name).read_text())["services"]


def status_for_another_machine(address, path):
    """A node treats a forwarded request like one from another machine."""
    return web.send(address, path, headers={"x-forwarded-for": "192.0.2.1"}).status


@pytest.mark.parametrize("name", ["compose.yaml", "router.yaml"])
def test_compose_files_have_valid_settings_and_publish_ports_only_on_loopback(name):
    for service in compose_services(name).values():
        assert_accepted(service["environment"])
        assert all(port.startswith("127.0.0.1:") for port in service["ports"])


def test_node_of_the_compose_file_starts_and_answers_the_host(own_network, folder):
    alone = {
        "KVINDEX_DATA_DIR": folder / "data",
        "KVINDEX_CLUSTER_ADVERTISE": "localhost:9591",
        "KVINDEX_CLUSTER_PEERS": "localhost:9591",
        "KVINDEX_CLUSTER_SIZE": 1,
    }
    env = compose_services("compose.yaml")["node-1"]["environment"] | alone
    node = processes.start("node", KVINDEX, "serve", env=env)
    until("the node is ready", lambda: web.call(DEFAULT_NODE, "/readyz"), process=node)
    assert status_for_another_machine(DEFAULT_NODE, "/v1/workers") == 200


@pytest.mark.parametrize(("key", "status"), [("", 403), ("remote_queries", 200)])
def test_units_node_answers_other_machines_only_after_a_setting(key, status, folder):
    config = (DEPLOY / "systemd/kvindex.toml").read_text()
    config = config.replace(f"# {key} =", f"{key} =")
    node = Node("--data-dir", folder / "data", config=config)
    assert status_for_another_machine(node.address, "/v1/workers") == status
    assert status_for_another_machine(node.address, "/metrics") == 200


@pytest.mark.needs(tools.SYSTEMD)
@pytest.mark.parametrize("name", ["kvindex.service", "kvindex-router.service"])
def test_systemd_accepts_the_unit_and_the_node_its_settings(name, folder):
    unit = folder / name
    unit.write_text(
        (DEPLOY / "systemd" / name)
        .read_text()
        .replace("/usr/local/bin/kvindex", str(KVINDEX))
    )
    [library] = tools.SYSTEMD.folder.glob("usr/lib/**/libsystemd-shared-*.so")
    [target] = tools.SYSTEMD.folder.glob("**/systemd/system/sysinit.target")
    env = {
        "LD_LIBRARY_PATH": f"{library.parent}:{tools.SYSTEMD.library_path}",
        "SYSTEMD_UNIT_PATH": target.parent,
    }
    done = processes.run(
        tools.SYSTEMD / "usr/bin/systemd-analyze", "verify", "--man=no", unit, env=env
    )
    # An unknown key is only a warning.
    assert unit.name not in done.stderr
    assert_accepted({"KVINDEX_CONFIG": DEPLOY / "systemd/kvindex.toml"})


def router_arguments_of_unit():
    unit = (DEPLOY / "systemd/kvindex-router.service").read_text()
    settings = shlex.split((DEPLOY / "systemd/router.env").read_text(), comments=True)
    variables = dict(setting.split("=", 1) for setting in settings)
    arguments = re.search(r"^ExecStart=\S+ (.*)", unit, re.M)[1]
    return re.sub(r"\$(\w+)", lambda name: variables[name[1]], arguments).split()


def router_arguments_of_compose_file():
    program = tools.COMPOSE / "bin/docker-compose"
    config = processes.run(
        *(program, "-f", DEPLOY / "compose/router.yaml", "config", "--format", "json"),
        env={"ENGINES": "10.0.0.7:8000 10.0.0.8:8000"},
    )
    return json.loads(config.stdout)["services"]["router"]["command"]


@pytest.mark.needs(tools.COMPOSE)
@pytest.mark.parametrize(
    "arguments", [router_arguments_of_unit, router_arguments_of_compose_file]
)
def test_router_runs_on_the_documented_ports(arguments, own_network):
    is_container = arguments is router_arguments_of_compose_file
    env = (
        compose_services("router.yaml")["router"]["environment"] if is_container else {}
    )
    router = processes.start("router", KVINDEX, *arguments(), env=env)
    until(
        "the router waits for its engines",
        lambda: "Waiting for 10.0.0.7:8000, 10.0.0.8:8000" in router.log.read_text(),
        process=router,
    )
    assert web.send("127.0.0.1:8080", "/readyz").status == 503
    assert "kvindex_router_" in web.call("127.0.0.1:8081", "/metrics")
    # For a container, its host is another machine.
    status = status_for_another_machine(DEFAULT_NODE, "/v1/workers")
    assert status == (200 if is_container else 403)
    # The health check of the compose file.
    processes.run(KVINDEX, "workers")
    router.terminate()
    assert router.wait(timeout=60) == 0


def test_probes_and_metrics_answer_while_the_index_loads(folder):
    node = Node("--data-dir", folder / "data")
    for worker in "abcdefgh":
        node.add_worker(worker, "m", list(range(64)))
    processes.kill(node.process)
    # Opening a pipe without a writer takes for ever, so this shard never ends its load.
    os.mkfifo(folder / "data/snapshots/shard-0.snapshot")
    node.start(wait=False)

    def readiness():
        return web.send(node.address, "/readyz").read().decode()

    until(
        "other shards have loaded",
        lambda: re.search(r"loading .* [1-9]\d* entries so far", readiness()),
    )
    assert web.send(node.address, "/readyz").status == 503
    assert web.call(node.address, "/healthz") == "ok\n"
    assert node.metric("index_entries") > 0
    with pytest.raises(TimeoutError):
        web.send(node.address, "/v1/workers", timeout=0.5)
    node.process.terminate()
    assert node.process.wait(timeout=60) == 0
