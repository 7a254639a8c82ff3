"""The chart and the release's image on a real Kubernetes cluster, with requests through Envoy.

The tests share one installation. Each leaves it with three nodes, two pickers and one engine.

No request may fail while index, pickers and engines are replaced.
"""

import contextlib
import json
import re
import secrets
import shlex
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest

from rig import ROOT, processes, release, tools, web
from rig.background import repeating
from rig.chart import CHART, HELM, client_headers
from rig.gateway import BYTE_TOKENS, PATIENT
from rig.kubernetes import PATIENCE, Kubernetes, has_condition
from rig.kubernetes_gateway import ServiceEnvoy
from rig.processes import until

pytestmark = pytest.mark.needs(tools.KUBERNETES)
needs_installation = pytest.mark.needs(tools.ENVOY, *release.TOOLS)

MANIFESTS = Path(__file__).with_name("manifests")
TIMEOUT = f"--timeout={PATIENCE}s"
# Label selectors.
NODES = "app.kubernetes.io/name=kvindex"
PICKERS = "app.kubernetes.io/name=kvindex-picker"
ENGINES = "app=vllm-llama"
# The simulated engine has one token per byte, and 16 tokens per block. It always computes a prompt's last token.
CACHED_TOKENS = 128
PROMPT_TOKENS = CACHED_TOKENS + 1
# While a shard changes its leader, the index answers, but marks the matches as uncertain.
# On a busy machine, that can happen at any time.
NEW_LEADER = "suspect"


@pytest.fixture(scope="module")
def kubernetes(release_files):
    """A cluster with the trial installation of docs/router/kubernetes-gateway.md. Only the image and the pickers' flags are set."""
    kubernetes = Kubernetes()
    kubernetes.kubectl("apply", "--filename", MANIFESTS / "definitions.yaml")
    kubernetes.add_node()
    kubernetes.add_volumes(3)
    (image,) = release_files.glob(f"kvindex-*-image-{release.ARCH}.tar")
    kubernetes.import_image(image)
    version = image.name.removeprefix("kvindex-").partition("-image-")[0]
    engines = (
        (MANIFESTS / "engines.yaml").read_text().replace("IMAGE", f"kvindex:{version}")
    )
    kubernetes.kubectl("apply", "--filename=-", input=engines)

    values = {
        "image": {"repository": "kvindex"},
        "picker": {
            "extraArgs": ["--explain-headers", *BYTE_TOKENS, *map(str, PATIENT)]
        },
    }
    install = [
        HELM,
        "install",
        "kvindex",
        CHART,
        "--values",
        CHART / "examples/picker.yaml",
        "--values=-",
    ]
    try:
        kubernetes.run_client(*install, "--wait", TIMEOUT, input=json.dumps(values))
    finally:
        (processes.folder() / "installation.log").write_text(
            kubernetes.kubectl("get", "events,pods")
        )
    wait_for_engines(kubernetes, 1)
    return kubernetes


@pytest.fixture
def envoy(kubernetes):
    envoy = ServiceEnvoy(kubernetes, "kvindex-picker")
    with repeating(envoy.update, pause=0.2):
        yield envoy


def addresses(kubernetes, selector, port):
    return [f"{pod['status']['podIP']}:{port}" for pod in kubernetes.pods(selector)]


def wait_for_pods(kubernetes, selector, number):
    """Waits until exactly this number of pods exists, and all are ready."""

    def are_ready():
        return [has_condition(pod, "Ready") for pod in kubernetes.pods(selector)] == [
            True
        ] * number

    until(f"{number} pods with {selector} are ready", are_ready, PATIENCE)


def workers(kubernetes, node):
    headers = client_headers(kubernetes)
    return json.loads(web.call(node, "/v1/workers", headers=headers))["workers"]


def wait_for_engines(kubernetes, number):
    """Waits until every node and every picker knows exactly this number of engines."""
    wait_for_pods(kubernetes, ENGINES, number)
    engines = sorted(addresses(kubernetes, ENGINES, 8000))
    for node in addresses(kubernetes, NODES, 9590):
        until(
            f"{node} has the workers {engines}",
            lambda node=node: (
                sorted(worker["address"] for worker in workers(kubernetes, node))
                == engines
            ),
        )
    for picker in addresses(kubernetes, PICKERS, 9003):
        until(
            f"{picker} has {number} endpoints",
            lambda picker=picker: (
                web.metric(picker, "kvindex_picker_indexed_endpoints") == number
            ),
        )
    for engine in engines:
        cache_prompt(kubernetes, engine)


def wait_until_pickers_know_all_nodes(kubernetes):
    """Pickers resolve the nodes' name every 10 s, so they may not yet know a node that has just become ready."""

    def unknown_nodes(picker):
        log = kubernetes.kubectl("logs", picker["metadata"]["name"])
        return [node for node in addresses(kubernetes, NODES, 9590) if node not in log]

    until(
        "each picker has logged all nodes",
        lambda: not any(map(unknown_nodes, kubernetes.pods(PICKERS))),
    )


def scale_engines(kubernetes, number):
    kubernetes.kubectl("scale", "deployment/engines", f"--replicas={number}")
    wait_for_engines(kubernetes, number)


def restart(kubernetes, workload, selector):
    """Replaces all pods by a rolling update."""
    old = {pod["metadata"]["uid"] for pod in kubernetes.pods(selector)}
    kubernetes.kubectl("rollout", "restart", workload)
    kubernetes.kubectl("rollout", "status", workload, TIMEOUT)
    wait_for_pods(kubernetes, selector, len(old))
    assert old.isdisjoint(pod["metadata"]["uid"] for pod in kubernetes.pods(selector))


def new_request():
    return {
        "model": "simulated",
        "prompt": secrets.token_hex(PROMPT_TOKENS)[:PROMPT_TOKENS],
        "max_tokens": 20,
    }


def cache_prompt(kubernetes, engine):
    """Sends a new prompt straight to an engine, so pickers know it only from the index. Returns the request."""
    request = new_request()
    web.call(engine, "/v1/completions", request)
    tokens = json.loads(web.call(engine, "/tokenize", request))["tokens"]
    query = {"prompt": {"model": "simulated", "token_ids": tokens}}
    headers = client_headers(kubernetes)

    def has_prompt(node):
        rows = json.loads(web.call(node, "/v1/match", query, headers=headers))[
            "workers"
        ]
        return any(
            (row["matched_tokens"], row["trust"]["state"]) == (CACHED_TOKENS, "live")
            for row in rows
        )

    for node in addresses(kubernetes, NODES, 9590):
        until(f"{node} has the prompt of {engine}", lambda node=node: has_prompt(node))
    return request


@dataclass(frozen=True)
class Answer:
    engine: str
    # The reason if the pick was blind.
    blind: str | None
    matched_tokens: int
    cached_tokens: int


def ask(envoy, request):
    with envoy.send(request, "/v1/completions") as response:
        body = response.read()
    assert response.status == 200, f"{response.status} {body} {response.getheaders()}"
    return Answer(
        engine=response.headers["x-kvindex-endpoint"],
        blind=response.headers["x-kvindex-unknown"],
        matched_tokens=int(response.headers.get("x-kvindex-matched-tokens", 0)),
        cached_tokens=json.loads(body)["usage"]["prompt_tokens_details"][
            "cached_tokens"
        ],
    )


def assert_picks_follow_the_index(kubernetes, envoy):
    for engine in addresses(kubernetes, ENGINES, 8000):
        assert ask(envoy, cache_prompt(kubernetes, engine)) == Answer(
            engine, None, CACHED_TOKENS, CACHED_TOKENS
        )


@contextlib.contextmanager
def requests_flowing(envoy):
    """Sends requests from before the block until after it. None may fail, and the index must answer for each."""
    answers = []

    def wait_for_answers():
        wanted = len(answers) + 10
        until("requests are answered", lambda: len(answers) >= wanted)

    with repeating(
        lambda: answers.append(ask(envoy, new_request())), pause=0.05, threads=3
    ):
        wait_for_answers()
        yield answers
        wait_for_answers()
    blind = Counter(
        answer.blind for answer in answers if answer.blind not in (None, NEW_LEADER)
    )
    assert not blind, f"blind picks among {len(answers)}: {dict(blind)}"


def queries(node):
    """Returns the number of `Schedule` calls that a node has answered, also those that it has forwarded."""
    series = 'kvindex_api_calls_total{method="schedule",transport="grpc",code="ok"}'
    return web.metric(node, series)


def passed_conformance_tests(name, api_server_flags, filters):
    cargo = "cargo test --offline --workspace --locked --test it --".split()
    with processes.scope(f"test_kubernetes/{name}"):
        # The cluster has no node, because a scheduler and a kubelet would change the pods that these tests watch.
        env = {"KVINDEX_TEST_KUBECONFIG": Kubernetes(*api_server_flags).kubeconfig}
        output = processes.run(*cargo, *filters, env=env, cwd=ROOT, timeout=3600).stdout
    return re.findall(r"^test conformance::(\w+) \.\.\. ok$", output, re.MULTILINE)


def test_kubefake_conformance_tests_pass_on_a_real_api_server():
    # With conda-forge's etcd, which is older than 3.4.31, only a server without its cache can stream lists.
    streaming = "conformance::a_streamed_list_ends_with_a_bookmark"
    passed = passed_conformance_tests(
        "conformance", [], ["conformance::", "--skip", streaming]
    )
    passed += passed_conformance_tests(
        "conformance-without-cache", ["--watch-cache=false"], [streaming]
    )
    source = (ROOT / "testing/kubefake/tests/it/conformance.rs").read_text()
    assert len(set(passed)) == source.count("#[tokio::test]") > 0, passed


@needs_installation
def test_trial_values_install_on_one_node_with_two_cores(kubernetes):
    for selector, number in (NODES, 3), (PICKERS, 2):
        statuses = [
            pod["status"]["containerStatuses"][0] for pod in kubernetes.pods(selector)
        ]
        assert [status["ready"] for status in statuses] == [True] * number
    assert kubernetes.get("/api/v1/nodes/node")["status"]["allocatable"]["cpu"] == "1"
    kubernetes.kubectl("exec", "kvindex-0", "--", "kvindex", "cluster", "status")


@needs_installation
def test_repeated_prompt_hits_the_cache_of_a_discovered_engine(kubernetes, envoy):
    (pod,) = kubernetes.pods(ENGINES)
    (worker,) = workers(kubernetes, addresses(kubernetes, NODES, 9590)[0])
    assert worker["worker_id"].startswith(f"default.{pod['metadata']['name']}.")
    request = new_request()
    assert [ask(envoy, request).cached_tokens for _ in range(3)] == [
        0,
        CACHED_TOKENS,
        CACHED_TOKENS,
    ]
    assert_picks_follow_the_index(kubernetes, envoy)


@needs_installation
def test_pickers_query_every_node(kubernetes, envoy):
    """Through a ClusterIP, each of the two pickers would know only one of the three nodes."""
    before = {node: queries(node) for node in addresses(kubernetes, NODES, 9592)}
    with requests_flowing(envoy):
        for node, number in before.items():
            until(
                f"a picker queries {node}",
                lambda node=node, number=number: queries(node) > number,
            )


@needs_installation
def test_rolling_restart_of_the_index_fails_no_request_and_no_query(kubernetes, envoy):
    (engine,) = addresses(kubernetes, ENGINES, 8000)
    earlier = cache_prompt(kubernetes, engine)
    wait_until_pickers_know_all_nodes(kubernetes)
    with requests_flowing(envoy):
        restart(kubernetes, "statefulset/kvindex", NODES)
    assert_picks_follow_the_index(kubernetes, envoy)
    assert ask(envoy, earlier).matched_tokens == CACHED_TOKENS


@needs_installation
def test_killed_index_pod_fails_no_request_and_no_query(kubernetes, envoy):
    def queries_of(pod):
        return queries(f"{pod['status']['podIP']}:9592")

    def restarts():
        return sum(
            pod["status"]["containerStatuses"][0]["restartCount"]
            for pod in kubernetes.pods(NODES)
        )

    before = {
        pod["metadata"]["name"]: queries_of(pod) for pod in kubernetes.pods(NODES)
    }
    restarts_before = restarts()
    wait_until_pickers_know_all_nodes(kubernetes)
    with requests_flowing(envoy):
        busiest = max(
            kubernetes.pods(NODES),
            key=lambda pod: queries_of(pod) - before[pod["metadata"]["name"]],
        )
        kubernetes.signal(busiest, "SIGKILL")
        until(
            "the container is restarted", lambda: restarts() > restarts_before, PATIENCE
        )
        until(
            "the node is ready",
            lambda: web.call(f"{busiest['status']['podIP']}:9590", "/readyz"),
            PATIENCE,
        )
        wait_for_pods(kubernetes, NODES, 3)
    assert_picks_follow_the_index(kubernetes, envoy)


@needs_installation
def test_rolling_update_of_the_pickers_fails_no_request_and_no_query(kubernetes, envoy):
    with requests_flowing(envoy):
        restart(kubernetes, "deployment/kvindex-picker", PICKERS)
    assert_picks_follow_the_index(kubernetes, envoy)


@needs_installation
def test_engines_scale_to_three_and_back_without_a_failed_request(kubernetes, envoy):
    with requests_flowing(envoy) as answers:
        scale_engines(kubernetes, 3)
        until(
            "all engines get requests",
            lambda: len({answer.engine for answer in answers}) == 3,
        )
    # Without other requests, no engine is too busy for its own prompt.
    assert_picks_follow_the_index(kubernetes, envoy)
    with requests_flowing(envoy):
        scale_engines(kubernetes, 1)
    assert_picks_follow_the_index(kubernetes, envoy)


@needs_installation
def test_terminating_engine_keeps_its_blocks_and_gets_no_request(kubernetes, envoy):
    # Long enough for a busy machine. The last deletion below ends it.
    delay = {"preStop": {"sleep": {"seconds": PATIENCE}}}
    engines = json.loads(
        kubernetes.kubectl("get", "deployment/engines", "--output=json")
    )
    template = engines["spec"]["template"]
    template["spec"]["containers"][0]["lifecycle"] = delay
    template["spec"]["terminationGracePeriodSeconds"] = PATIENCE
    template["metadata"]["name"] = "leaving"
    pod = {"apiVersion": "v1", "kind": "Pod", **template}
    (staying,) = addresses(kubernetes, ENGINES, 8000)
    kubernetes.apply(pod)
    wait_for_engines(kubernetes, 2)
    (leaving,) = set(addresses(kubernetes, ENGINES, 8000)) - {staying}

    kubernetes.kubectl("delete", "pod/leaving", "--wait=false")
    for node in addresses(kubernetes, NODES, 9590):
        until(
            f"{node} knows that the pod terminates",
            lambda node=node: any(
                worker["pod_terminating"] for worker in workers(kubernetes, node)
            ),
        )
    for picker in addresses(kubernetes, PICKERS, 9003):
        until(
            f"{picker} has dropped the pod",
            lambda picker=picker: (
                web.metric(picker, "kvindex_picker_indexed_endpoints") == 1
            ),
        )
    # This waits until every node has the new blocks of the terminating engine.
    request = cache_prompt(kubernetes, leaving)
    assert ask(envoy, request).engine == staying

    kubernetes.kubectl("delete", "pod/leaving", "--grace-period=0", "--force")
    wait_for_engines(kubernetes, 1)


@needs_installation
def test_readmes_command_puts_the_router_in_front_of_pods_without_events(kubernetes):
    readme = (ROOT / "deploy/helm/kvindex/README.md").read_text()
    for_index, command = re.findall(r"^helm install .*?[^\\]$", readme, re.M | re.S)
    assert for_index == command.replace("--set router.enabled=true ", "")
    assert for_index in (ROOT / "docs/operate/kubernetes.md").read_text()
    arguments = shlex.split(command.replace("\\\n", "").replace("REGISTRY/", ""))[1:]
    namespace = arguments[arguments.index("-n") + 1]

    def kubectl(*arguments, **options):
        return kubernetes.kubectl("--namespace", namespace, *arguments, **options)

    image = kubernetes.pods(ENGINES)[0]["spec"]["containers"][0]["image"]
    engines = (
        (MANIFESTS / "engines-without-events.yaml").read_text().replace("IMAGE", image)
    )
    kubectl("create", "namespace", namespace)
    kubectl("apply", "--filename=-", input=engines)
    kubernetes.run_client(HELM, *arguments, "--wait", TIMEOUT, cwd=ROOT)

    def listed():
        return kubectl("exec", "deployment/kvindex-router", "--", "kvindex", "workers")

    until("both pods are workers", lambda: listed().count("no events") == 2, PATIENCE)
    # The tests reach pods, but no cluster IP.
    of_service = "--selector=kubernetes.io/service-name=kvindex-router"
    (backends,) = json.loads(
        kubectl("get", "endpointslices", of_service, "--output=json")
    )["items"]
    host = backends["endpoints"][0]["addresses"][0]
    router = f"{host}:{backends['ports'][0]['port']}"
    until(
        "the router knows both pods",
        lambda: web.metric(f"{host}:8081", "kvindex_router_endpoints") == 2,
    )

    system = {"role": "system", "content": secrets.token_hex(500)}
    for _ in range(6):
        messages = [system]
        previous_tokens = 0
        for _ in range(3):
            messages.append({"role": "user", "content": secrets.token_hex(1000)})
            request = {"model": "simulated", "messages": messages, "max_tokens": 1}
            answer = web.call(router, "/v1/chat/completions", request)
            usage = json.loads(answer)["usage"]
            cached = usage["prompt_tokens_details"]["cached_tokens"]
            assert cached >= previous_tokens - 32
            previous_tokens = usage["prompt_tokens"]
            messages.append({"role": "assistant", "content": "Yes."})
