"""The routers that the arena compares, with their settings.

Peers are installed from their makers' wheels. llm-d's picker has none, so the variable EPP gives its path.
"""

import hashlib
import json
import sys
import threading
import time
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import zmq

from bench.node.dynamo import DYNAMO
from rig import KVINDEX, gateway, processes, tools, web
from rig.engines import BLOCK_SIZE, MODEL
from rig.node import Node
from rig.own_router import EXAMPLES, MatchRouter
from rig.processes import ports, until

SMG = tools.Tool("smg", wheels=("smg==1.13.0",))
VLLM_ROUTER = tools.Tool("vllm-router", wheels=("vllm-router==0.1.17",))
# The time in which the members of SMG's mesh find each other.
MESH_SETTLE_SECONDS = 10
DYNAMO_WORKER = Path(__file__).with_name("dynamo_worker.py")


class Router:
    """A router's settings. The `repr` of a subclass identifies them in the file of runs."""

    def install(self):
        """Installs the program unless it is there, and returns its version."""
        raise NotImplementedError

    def start(self, engines, fleet):
        """Starts the router in the current scope, and returns the addresses of its replicas."""
        raise NotImplementedError

    def headers(self, messages):
        """Returns the headers that a client must add for this router."""
        return {}

    def check(self, address, cached_tokens):
        """Fails if the router was impaired in a run. The engines found `cached_tokens` in their caches."""


def file_digest(path):
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def start_node(engines, has_disk=False):
    """Starts a node that follows the engines. With `has_disk`, it continues where the scope's last node ended."""
    data = processes.folder() / "data"
    is_restart = data.exists()
    node = Node("--data-dir", data) if has_disk else Node()
    if not is_restart:
        for engine in engines:
            engine.register(node)
    return node


@dataclass(frozen=True)
class Kvindex(Router):
    """One node, and replicas of `kvindex router`."""

    flags: str = ""
    replicas: int = 1
    has_disk: bool = False

    def install(self):
        return file_digest(KVINDEX)

    def start(self, engines, fleet):
        node = start_node(engines, self.has_disk)
        flags = self.flags.split()
        routers = [gateway.Router(node, *flags) for _ in range(self.replicas)]
        for router in routers:
            router.wait("indexed_endpoints", len(engines))
        return [router.address for router in routers]


@dataclass(frozen=True)
class MatchExample(Router):
    """One node, and the Python example that chooses engines by their prefix matches."""

    replicas: int = 1
    has_disk: bool = False

    def install(self):
        code = b"".join(path.read_bytes() for path in sorted(EXAMPLES.glob("*.py")))
        return Kvindex().install() + hashlib.sha256(code).hexdigest()

    def start(self, engines, fleet):
        node = start_node(engines, self.has_disk)
        return [MatchRouter([node], engines).address for _ in range(self.replicas)]


@dataclass(frozen=True)
class SglangFork(Router):
    """SMG or vllm-router. Both descend from SGLang's router, and share most of its flags."""

    tool: tools.Tool
    arguments: str
    readiness_path: str
    replicas: int = 1
    # Whether SMG's replicas share their routing state.
    has_mesh: bool = False

    def install(self):
        self.tool.install()
        return self.tool.folder.name

    def start(self, engines, fleet):
        if not self.has_mesh:
            return [self._start_replica(engines) for _ in range(self.replicas)]
        mesh_ports = [next(ports) for _ in range(self.replicas)]
        addresses = []
        for port in mesh_ports:
            flags = f"--enable-mesh --mesh-server-name n{port} --mesh-host 127.0.0.1 --mesh-port {port}"
            if port != mesh_ports[0]:
                flags += f" --mesh-peer-urls 127.0.0.1:{mesh_ports[0]}"
            addresses.append(self._start_replica(engines, *flags.split()))
        time.sleep(MESH_SETTLE_SECONDS)
        return addresses

    def _start_replica(self, engines, *flags):
        port = next(ports)
        address = f"127.0.0.1:{port}"
        process = processes.start(
            f"{self.tool.name}-{port}",
            self.tool / f"bin/{self.tool.name}",
            *self.arguments.split(),
            *flags,
            *("--host", "127.0.0.1", "--port", port),
            *("--prometheus-port", next(ports)),
            *("--worker-urls", *(f"http://{engine.address}" for engine in engines)),
            env={"PYTHONPATH": self.tool.folder},
        )
        until(
            f"{self.tool.name} is ready",
            lambda: web.send(address, self.readiness_path).status == 200,
            process=process,
        )
        return address


def smg(flags=""):
    arguments = f"launch --policy cache_aware --disable-tokenizer-autoload {flags}"
    return SglangFork(SMG, arguments, "/readiness")


@dataclass(frozen=True)
class HashingEnvoy(Router):
    """Replicas of Envoy with Maglev hashing of the session id, or of the prompt's first bytes.

    The client hashes those bytes, so Envoy need not read the body.
    """

    # Envoy's `hash_balance_factor`: an engine may have this percentage of the mean load. None is no bound.
    bound: int | None
    prefix_bytes: int | None = None
    replicas: int = 1

    def install(self):
        tools.ENVOY.install()
        return tools.ENVOY.folder.name

    def headers(self, messages):
        if not self.prefix_bytes:
            return {}
        text = "".join(message["content"] for message in messages).encode()
        return {"x-prefix-hash": str(zlib.crc32(text[: self.prefix_bytes]))}

    def start(self, engines, fleet):
        return [self._start_replica(engines) for _ in range(self.replicas)]

    def _start_replica(self, engines):
        port = next(ports)
        address = f"127.0.0.1:{port}"
        resources = {
            "listeners": [self._listener(port)],
            "clusters": [self._cluster(engines)],
        }
        process = processes.start(
            f"envoy-{port}",
            gateway.ENVOY,
            *("--config-yaml", json.dumps({"static_resources": resources})),
            *("--concurrency", 1, "--disable-hot-restart", "--log-level", "error"),
        )
        until("Envoy listens", lambda: web.call(address, "/version"), process=process)
        return address

    def _listener(self, port):
        header = "x-prefix-hash" if self.prefix_bytes else "x-session-id"
        hash_policy = [{"header": {"header_name": header}}]
        action = {"cluster": "engines", "timeout": "0s", "hash_policy": hash_policy}
        route = {"match": {"prefix": "/"}, "route": action}
        host = {"name": "engines", "domains": ["*"], "routes": [route]}
        manager = gateway.extension(
            "filters.network.http_connection_manager.v3.HttpConnectionManager",
            stat_prefix="arena",
            route_config={"virtual_hosts": [host]},
            http_filters=[gateway.extension("filters.http.router.v3.Router")],
        )
        return {
            "address": gateway.socket_address("127.0.0.1", port),
            "filter_chains": [{"filters": [manager]}],
        }

    def _cluster(self, engines):
        addresses = [(engine.host, engine.port) for engine in engines]
        hashing = {"hash_balance_factor": self.bound} if self.bound else {}
        # vLLM closes a connection that is idle for 5 s, and a request that meets the close would fail.
        http = {"idle_timeout": "2s"}
        return {
            "name": "engines",
            "lb_policy": "MAGLEV",
            "common_lb_config": {"consistent_hashing_lb_config": hashing},
            "common_http_protocol_options": http,
            "load_assignment": gateway.assignment("engines", addresses),
        }


@dataclass(frozen=True)
class Dynamo(Router):
    """Dynamo's frontend with its KV router, and a worker for each engine. They find each other through files."""

    flags: str = ""

    def install(self):
        DYNAMO.install()
        return DYNAMO.folder.name

    def start(self, engines, fleet):
        env = {
            "PYTHONPATH": DYNAMO.folder,
            "HOME": processes.folder(),
            "HF_HUB_OFFLINE": 1,
            "DYN_DISCOVERY_BACKEND": "file",
            "DYN_FILE_KV": processes.folder() / "discovery",
            "DYN_EVENT_PLANE": "zmq",
        }
        for engine in engines:
            self._start_worker(engine, fleet, env)
        port = next(ports)
        address = f"127.0.0.1:{port}"
        frontend = processes.start(
            "dynamo",
            *(sys.executable, "-m", "dynamo.frontend", "--router-mode", "kv"),
            *("--http-host", "127.0.0.1", "--http-port", port),
            *("--tokenizer", "fastokens"),
            *(() if fleet.has_events else ("--no-router-kv-events",)),
            *self.flags.split(),
            env=env,
        )

        def serves_the_model():
            models = json.loads(web.call(address, "/v1/models"))["data"]
            return any(model["id"] == MODEL for model in models)

        until("Dynamo serves the model", serves_the_model, process=frontend)
        return [address]

    def _start_worker(self, engine, fleet, env):
        events = f"tcp://{engine.host}:{engine.event_port}"
        processes.start(
            f"dynamo-worker-{engine.port}",
            *(sys.executable, DYNAMO_WORKER),
            *("--address", engine.address),
            *(("--events", events) if fleet.has_events else ()),
            *("--model", MODEL),
            *("--model-folder", engine.model_files / "files"),
            *engine.template_flags,
            *("--block-size", BLOCK_SIZE),
            *("--blocks", fleet.blocks),
            *("--longest-request", fleet.longest_request),
            *("--step-tokens", fleet.step_tokens),
            *("--slots", fleet.slots),
            env=env,
        )

    def check(self, address, cached_tokens):
        """Without KV events, Dynamo routes by load alone and foresees no hits. That would make it an easy peer."""
        series = "dynamo_component_router_kv_selected_cached_prefix_tokens_total"
        foreseen = web.metric(address, series)
        assert foreseen >= cached_tokens / 2, (
            f"Dynamo foresaw only {foreseen:.0f} of {cached_tokens} cached tokens, "
            f"so it misses KV events; see its logs in {processes.folder()}"
        )


class PickerEnvoy(gateway.Envoy):
    """The shipped configuration, with the one name of the health service that both pickers have."""

    def _point_at(self, pickers, cluster):
        super()._point_at(pickers, cluster)
        check = cluster["health_checks"][0]["grpc_health_check"]
        check["service_name"] = "envoy.service.ext_proc.v3.ExternalProcessor"


@dataclass(frozen=True)
class KvindexPicker(Router):
    """One node, and `kvindex picker serve` behind Envoy."""

    def install(self):
        tools.ENVOY.install()
        return file_digest(KVINDEX)

    def start(self, engines, fleet):
        node = start_node(engines)
        picker = gateway.Picker(node, "--plaintext")
        picker.wait("indexed_endpoints", len(engines))
        return [PickerEnvoy([picker], engines).address]


class LlmDPicker:
    """llm-d's endpoint picker as a plain process, which reads its engines from a file."""

    uses_tls = False

    def __init__(self, plugins, profile, engines, scrape_interval):
        self.port = next(ports)
        metrics_port = next(ports)
        self.metrics = f"127.0.0.1:{metrics_port}"
        endpoints = [
            {"name": engine.worker_id, "address": engine.host, "port": str(engine.port)}
            for engine in engines
        ]
        file = processes.folder() / "endpoints.json"
        file.write_text(json.dumps({"endpoints": endpoints}))
        config = {
            "apiVersion": "llm-d.ai/v1alpha1",
            "kind": "EndpointPickerConfig",
            "plugins": [*plugins, plugin("file-discovery", path=str(file))],
            "schedulingProfiles": [{"name": "default", "plugins": profile}],
            "dataLayer": {"discovery": {"pluginRef": "file-discovery"}},
        }
        self.process = processes.start(
            "llm-d",
            *(tools.LLM_D_PICKER.path, "--config-text", json.dumps(config)),
            *("--grpc-port", self.port, "--metrics-port", metrics_port),
            *("--grpc-health-port", next(ports), "--health-checking"),
            *("--pool-name=arena", "--pool-namespace=arena"),
            *("--secure-serving=false", "--tracing=false"),
            f"--refresh-metrics-interval={scrape_interval}",
        )


def plugin(kind, **parameters):
    return {"type": kind, "parameters": parameters}


@dataclass(frozen=True)
class LlmD(Router):
    """llm-d's picker behind Envoy. `stages` are its filters and scorers, each as a plugin and its weight or None."""

    stages: tuple
    reads_events: bool = False
    scrape_interval: str = "50ms"
    # Maps the address of each Envoy to its picker.
    _pickers: ClassVar[dict] = {}

    def install(self):
        tools.ENVOY.install()
        return file_digest(tools.LLM_D_PICKER.path)

    def start(self, engines, fleet):
        events = f"tcp://127.0.0.1:{next(ports)}"
        plugins = event_index(engines[0], events) if self.reads_events else [*ESTIMATES]
        profile = []
        for stage, weight in self.stages:
            plugins.append(stage)
            profile.append(
                {"pluginRef": stage["type"]} | ({"weight": weight} if weight else {})
            )
        picker = LlmDPicker(plugins, profile, engines, self.scrape_interval)
        if self.reads_events:
            arguments = engines, events, picker.process
            threading.Thread(target=relay_events, args=arguments, daemon=True).start()
        until(
            "llm-d listens",
            lambda: web.send(picker.metrics, "/"),
            process=picker.process,
        )
        address = PickerEnvoy([picker], engines).address
        self._pickers[address] = picker
        return [address]

    def check(self, address, cached_tokens):
        """If its index got no events, llm-d would still run, as an easy peer."""
        if not self.reads_events:
            return
        series = "llm_d_router_epp_kv_cache_index_max_pod_hit_count_total"
        foreseen = web.metric(self._pickers[address].metrics, series) * BLOCK_SIZE
        batches = "llm_d_router_epp_kv_cache_events_messages_received_total"
        has_events = web.metric(self._pickers[address].metrics, batches) > 0
        assert has_events and foreseen >= cached_tokens / 2, (
            f"llm-d foresaw only {foreseen:.0f} of {cached_tokens} cached tokens, "
            f"or got no KV events; see its log in {processes.folder()}"
        )


# Without events, llm-d estimates the caches from the requests that it has routed.
ESTIMATES = plugin("approx-prefix-cache-producer"), plugin("inflight-load-producer")
EVENT_INDEX = "precise-prefix-cache-producer"


def event_index(tokenizer, endpoint):
    """Returns the plugins of llm-d's index of KV events, which binds `endpoint`."""
    return [
        plugin(
            "token-producer",
            modelName=MODEL,
            vllm={"url": f"http://{tokenizer.address}"},
        ),
        plugin(
            EVENT_INDEX,
            tokenProcessorConfig={"blockSizeTokens": BLOCK_SIZE},
            speculativeIndexing=True,
            indexerConfig={"kvBlockIndexConfig": {"enableMetrics": True}},
            kvEventsConfig={"zmqEndpoint": endpoint, "discoverPods": False},
        ),
        plugin("inflight-load-producer", prefixMatchInfoProducerName=EVENT_INDEX),
    ]


def relay_events(engines, destination, process):
    """Forwards the engines' events while `process` runs, with the topic from which llm-d reads engine and model."""
    context = zmq.Context()
    sender = context.socket(zmq.PUB)
    sender.connect(destination)
    poller = zmq.Poller()
    topics = {}
    for engine in engines:
        receiver = context.socket(zmq.SUB)
        receiver.subscribe(b"")
        receiver.connect(f"tcp://{engine.host}:{engine.event_port}")
        poller.register(receiver, zmq.POLLIN)
        topics[receiver] = f"kv@{engine.address}@{MODEL}".encode()
    while process.poll() is None:
        for receiver, _ in poller.poll(timeout=500):
            _, *frames = receiver.recv_multipart()
            sender.send_multipart([topics[receiver], *frames])
    context.destroy(linger=0)


def llm_d(*, sticky=None, request_weight=None, reads_events=False):
    """Returns llm-d with a scorer for the prompt tokens that an engine would have to compute.

    `sticky` are the parameters of a filter before it, which keeps only the engines with most of the prompt.
    `request_weight` adds a scorer for open requests: the engine with the most loses that many tokens.
    """
    scale = 262_144
    stages = []
    if sticky:
        source = {"prefixMatchInfoProducerName": EVENT_INDEX} if reads_events else {}
        stages.append(
            (plugin("prefix-cache-affinity-filter", **sticky, **source), None)
        )
    stages.append((plugin("token-load-scorer", queueThresholdTokens=scale), scale))
    if request_weight:
        stages.append((plugin("active-request-scorer"), request_weight))
    # These plugins use no metrics of the engines, which need over a core to answer a scrape every 50 ms.
    return LlmD(tuple(stages), reads_events, scrape_interval="1s")


STICKY = {"affinityThreshold": 0.8, "maxTTFTPenaltyMs": 500}
LLM_D = {
    # The scorers and weights of its chart, llm-d-router 0.10.0.
    "llm-d, chart": LlmD(
        (
            (plugin("queue-scorer"), 2),
            (plugin("kv-cache-utilization-scorer"), 2),
            (plugin("prefix-cache-scorer"), 3),
        )
    ),
    # The best of five on seed 1 of `agents` and `documents`.
    "llm-d, sticky": llm_d(sticky=STICKY),
    # The best of the same five on seed 1 of `long answers`.
    "llm-d, by load": llm_d(request_weight=6000),
    "llm-d, sticky with events": llm_d(
        sticky=STICKY, request_weight=500, reads_events=True
    ),
}

# The tuned settings are the best of three for SMG and of five for Dynamo, on seed 1 of `agents` and `documents`.
PEERS = {
    "SMG, tuned": smg(
        "--cache-threshold 0.7 --load-monitor-interval 1 --selection-accounting-ttl-ms 2000"
    ),
    "Dynamo, tuned": Dynamo(
        "--router-kv-overlap-score-credit 1.5 --router-prefill-load-scale 4"
    ),
    "SMG, defaults": smg(),
    "Dynamo, defaults": Dynamo(),
    "vllm-router, defaults": SglangFork(VLLM_ROUTER, "--policy cache_aware", "/health"),
    **LLM_D,
    "round robin": Kvindex("--policy round_robin"),
}
ROUTERS = PEERS | {
    "kvindex": Kvindex(),
    "kvindex, 3 replicas": Kvindex(replicas=3),
    "kvindex, picker": KvindexPicker(),
    "Match example": MatchExample(),
}
