"""The routers that the arena compares, with their settings.

Peers are installed from their makers' wheels. llm-d's picker has none, and is built from integrations/llm-d.
"""

import hashlib
import json
import re
import socket
import sys
import time
import zlib
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import ClassVar

from rig import KVINDEX, gateway, llm_d, processes, tools, web
from rig.engines import BLOCK_SIZE, MODEL
from rig.llm_d import plugin
from rig.node import Node
from rig.own_router import EXAMPLES, MatchRouter
from rig.processes import ports, until

SMG = tools.Tool("smg", wheels=("smg==1.13.0",))
VLLM_ROUTER = tools.Tool("vllm-router", wheels=("vllm-router==0.1.17",))
# PyPI has only a placeholder of `aisimulate`. Dynamo needs it only for an experimental model of prefill times.
DYNAMO = tools.Tool("dynamo", wheels=("ai-dynamo==1.6.1",), without=("aisimulate",))
HAPROXY = tools.Tool("haproxy", debian=("haproxy",))
# The time in which the members of SMG's mesh find each other.
MESH_SETTLE_SECONDS = 10
# The header with a request's key, for the balancers that do not read the body.
KEY_HEADER = "x-session-id"
DYNAMO_WORKER = Path(__file__).with_name("dynamo_worker.py")


class Router:
    """A router's settings. The `repr` of a subclass identifies them in the file of runs."""

    def install(self):
        """Installs the program unless it is there, and returns its version."""
        raise NotImplementedError

    def start(self, engines, fleet):
        """Starts the router in the current scope, and returns the addresses of its replicas."""
        raise NotImplementedError

    def restart(self, addresses, engines, fleet):
        """Kills the replicas at `addresses`, and kvindex's node too. Returns the addresses of new replicas."""
        for process in processes.scopes[-1].processes:
            processes.kill(process)
        return self.start(engines, fleet)

    def headers(self, messages):
        """Returns the headers that a client must add for this router."""
        return {}

    def check(self, address, cached_tokens):
        """Fails if the router was impaired in a run. The engines found `cached_tokens` in their caches."""


def file_digest(path):
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


# Maps the folder of each scope to its latest node.
_nodes = {}


def start_node(engines, has_disk=False, gets_events=True):
    """Starts a node that follows the engines. With `has_disk`, it continues where the scope's last node ended.

    Without `gets_events`, the node subscribes to unused ports. Engines that publish events can then serve both cases.
    """
    data = processes.folder() / "data"
    is_restart = data.exists()
    node = Node("--data-dir", data) if has_disk else Node()
    if not is_restart:
        for engine in engines:
            unused_port = None if gets_events else next(ports)
            engine.register(node, unused_port, replay=False)
    _nodes[processes.folder()] = node
    return node


def current_node():
    """Returns the node of the current scope, or None if its router has none."""
    return _nodes.get(processes.folder())


@dataclass(frozen=True)
class Kvindex(Router):
    """One node, and replicas of `kvindex router`."""

    flags: str = ""
    replicas: int = 1
    has_disk: bool = False
    gets_events: bool = True

    def install(self):
        return file_digest(KVINDEX)

    def start(self, engines, fleet):
        node = start_node(engines, self.has_disk, self.gets_events)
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


@dataclass(frozen=True, kw_only=True)
class KeyedBalancer(Router):
    """A load balancer that routes by a key: the session id, or the start of the first user message."""

    # If set, the key is a hash of so many characters. The client computes it, so the balancer need not read the body.
    message_characters: int | None = None
    replicas: int = 1

    def headers(self, messages):
        if not self.message_characters:
            return {}
        first = next(message for message in messages if message["role"] == "user")
        start = first["content"][: self.message_characters]
        return {KEY_HEADER: str(zlib.crc32(start.encode()))}


@dataclass(frozen=True, kw_only=True)
class HashingEnvoy(KeyedBalancer):
    """Replicas of Envoy with Maglev hashing of the key."""

    # Envoy's `hash_balance_factor`: an engine may have this percentage of the mean load. None is no bound.
    bound: int | None

    def install(self):
        tools.ENVOY.install()
        return tools.ENVOY.folder.name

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
        hash_policy = [{"header": {"header_name": KEY_HEADER}}]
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


class Haproxy:
    """One of several HAProxies, which exchange the entries of their table on `peer_ports`."""

    def __init__(self, peer_port, peer_ports, engines, expiry):
        self.address = f"127.0.0.1:{next(ports)}"
        self._name = f"haproxy-{peer_port}"
        self._admin_port = next(ports)
        lines = [
            "global",
            "nbthread 1",
            "maxconn 256",
            f"stats socket ipv4@127.0.0.1:{self._admin_port}",
            "peers replicas",
            *(f"peer haproxy-{port} 127.0.0.1:{port}" for port in peer_ports),
            "listen engines",
            f"bind {self.address}",
            "mode http",
            # vLLM closes a connection that is idle for 5 s, and a request that meets the close would fail.
            "option http-server-close",
            # By default, HAProxy holds small chunks back to merge them, which delays the first token.
            "option http-no-delay",
            "timeout connect 5s",
            "timeout client 10m",
            "timeout server 10m",
            "balance leastconn",
            f"stick-table type string len 64 size 100k expire {expiry} peers replicas",
            f"stick on req.hdr({KEY_HEADER})",
            *(f"server engine-{engine.port} {engine.address}" for engine in engines),
        ]
        self._config = processes.folder() / f"{self._name}.cfg"
        self._config.write_text("\n".join(lines) + "\n")
        self._start()

    def _start(self):
        self._process = processes.start(
            self._name,
            HAPROXY / "usr/sbin/haproxy",
            *("-db", "-L", self._name, "-f", self._config),
            env={"LD_LIBRARY_PATH": HAPROXY.library_path},
        )
        until(
            "HAProxy listens",
            lambda: web.call(self.address, "/version"),
            process=self._process,
        )

    def restart(self):
        processes.kill(self._process)
        self._start()

    def keys(self):
        """Returns the keys in this replica's table."""
        with socket.create_connection(("127.0.0.1", self._admin_port)) as admin:
            admin.sendall(b"show table engines\n")
            return set(re.findall(r"key=(\S+) use=", admin.makefile().read()))


@dataclass(frozen=True, kw_only=True)
class StickyTable(KeyedBalancer):
    """Replicas of HAProxy that share a table from key to engine. A new key goes to the engine with the fewest requests."""

    # An entry is dropped when its key has not been seen for so long, in HAProxy's format.
    expiry: str
    # Maps the address of each replica to it.
    _proxies: ClassVar[dict] = {}

    def install(self):
        HAPROXY.install()
        return HAPROXY.folder.name

    def start(self, engines, fleet):
        peer_ports = [next(ports) for _ in range(self.replicas)]
        proxies = [
            Haproxy(port, peer_ports, engines, self.expiry) for port in peer_ports
        ]
        self._proxies.update({proxy.address: proxy for proxy in proxies})

        def share_keys():
            for proxy in proxies:
                web.call(proxy.address, "/version", headers={KEY_HEADER: proxy.address})
            sent = {proxy.address for proxy in proxies}
            return all(sent <= proxy.keys() for proxy in proxies)

        until("the HAProxies share their table", share_keys)
        return [proxy.address for proxy in proxies]

    def restart(self, addresses, engines, fleet):
        """Restarts one replica at a time, because only its peers can give it the table again."""
        proxies = [self._proxies[address] for address in addresses]

        def have_equal_tables():
            return all(proxy.keys() == proxies[0].keys() for proxy in proxies)

        for proxy in proxies:
            proxy.restart()
            until("the new HAProxy has the table", have_equal_tables)
        return addresses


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
        return [llm_d.Envoy([picker], engines).address]


# The smallest block of llm-d's approximate index, in tokens.
APPROXIMATE_BLOCK_SIZE = 64


class Index(Enum):
    """The source of llm-d's prefix matches."""

    # llm-d's default. Each picker remembers where it has sent prompts.
    APPROXIMATE = "approximate"
    # Each picker subscribes to the engines' KV events.
    PRECISE = "precise"
    # The same, with one index in Redis for all pickers.
    REDIS = "precise in Redis"
    KVINDEX = "kvindex"

    @property
    def producer(self):
        """Returns the type of the plugin that produces the matches."""
        match self:
            case Index.APPROXIMATE:
                return "approx-prefix-cache-producer"
            case Index.KVINDEX:
                return llm_d.KVINDEX_PRODUCER
            case _:
                return "precise-prefix-cache-producer"


class LlmDPool:
    """llm-d's pickers behind one Envoy, which asks them in turn, and the Redis server and node that they use."""

    def __init__(self, settings, engines, fleet):
        self._settings = settings
        self._fleet = fleet
        self._engines = engines
        self._index = settings.index
        self._shares_load = settings.replicas > 1
        if self._shares_load or self._index == Index.REDIS:
            self._redis = start_redis()
        if self._index == Index.KVINDEX:
            self._node = start_node(engines, has_disk=True)
        self._start_pickers()

    def restart_pickers(self):
        """Kills all pickers and Envoy, and starts new ones."""
        for program in self._envoy, *self._pickers:
            processes.kill(program.process)
        self._start_pickers()

    @property
    def address(self):
        return self._envoy.address

    def check(self):
        """Without events or without the node, the pickers would still route, by their own requests."""
        for picker in self._pickers:
            if self._index == Index.KVINDEX:
                series = "kvindex_plugin_requests_total"
                share = picker.metric(series, result="matched") / picker.metric(series)
                assert share > 0.9, f"few matches; see {picker.process.log}"
            elif self._index != Index.APPROXIMATE:
                series = "llm_d_epp_kv_cache_events_messages_received_total"
                assert picker.metric(series), f"no KV events; see {picker.process.log}"

    def _start_pickers(self):
        # llm-d finds an engine's events by adding its rank to one port. Here all engines share a host.
        first_port = self._engines[0].event_port
        endpoints = [
            llm_d.endpoint(engine.address, rankIndex=engine.event_port - first_port)
            for engine in self._engines
        ]
        flags = [
            f"--refresh-metrics-interval={self._settings.scrape_interval}",
            # `redis-syncer` is an alpha plugin.
            "--allow-experimental-plugins",
        ]
        self._pickers = [
            llm_d.Picker(self._config(), endpoints, *flags)
            for _ in range(self._settings.replicas)
        ]
        for picker in self._pickers:
            picker.wait_until_ready()
        self._envoy = llm_d.Envoy(self._pickers, self._engines)

    def _config(self):
        producer = self._index.producer
        plugins = self._index_plugins()
        plugins.append(
            plugin("inflight-load-producer", prefixMatchInfoProducerName=producer)
        )
        profile = []
        for stage, weight in self._settings.stages:
            plugins.append(stage)
            profile.append(
                {"pluginRef": stage["type"]} | ({"weight": weight} if weight else {})
            )
        data_layer = {}
        if self._index in (Index.PRECISE, Index.REDIS):
            source = "endpoint-notification-source"
            plugins.append(plugin(source))
            data_layer["sources"] = [
                {"pluginRef": source, "extractors": [{"pluginRef": producer}]}
            ]
        if self._shares_load:
            plugins.append(plugin("redis-syncer", address=self._redis))
            data_layer["crossReplica"] = {"syncerPluginRef": "redis-syncer"}
        return {
            "plugins": plugins,
            "schedulingProfiles": [{"name": "default", "plugins": profile}],
            "dataLayer": data_layer,
        }

    def _index_plugins(self):
        producer = self._index.producer
        if self._index == Index.APPROXIMATE:
            # By default, llm-d counts the engine's blocks as its own larger ones, and remembers evicted prompts.
            capacity = self._fleet.cache_tokens // APPROXIMATE_BLOCK_SIZE
            sizes = {
                "blockSizeTokens": APPROXIMATE_BLOCK_SIZE,
                "lruCapacityPerServer": capacity,
            }
            return [plugin(producer, autoTune=False, **sizes)]
        if self._index == Index.KVINDEX:
            return [llm_d.TOKENS, plugin(producer, nodes=[self._node.address])]
        first = self._engines[0]
        sockets = {
            "socketPort": first.event_port,
            "replaySocketPort": first.replay_port,
        }
        precise = plugin(
            producer,
            tokenProcessorConfig={
                "blockSizeTokens": BLOCK_SIZE,
                "hashAlgorithm": "xxh64",
            },
            speculativeIndexing=True,
            kvEventsConfig={"discoverPods": True, "podDiscoveryConfig": sockets},
        )
        if self._index == Index.REDIS:
            store = {"redisConfig": {"address": self._redis}}
            precise["parameters"]["indexerConfig"] = {"kvBlockIndexConfig": store}
        return [llm_d.TOKENS, precise]


def start_redis():
    """Starts a Redis server without persistence, and returns its address."""
    port = next(ports)
    process = processes.start(
        f"redis-{port}",
        tools.REDIS / "bin/redis-server",
        *("--bind", "127.0.0.1", "--port", port, "--save", ""),
    )
    until("Redis listens", lambda: processes.listens(port), process=process)
    return f"127.0.0.1:{port}"


@dataclass(frozen=True)
class LlmD(Router):
    """llm-d's picker behind Envoy. `stages` are its filters and scorers, each as a plugin and its weight or None.

    Several replicas share their load through Redis.
    """

    stages: tuple
    index: Index = Index.APPROXIMATE
    replicas: int = 1
    scrape_interval: str = "50ms"
    # Maps the address of each Envoy to its pool.
    _pools: ClassVar[dict] = {}

    def install(self):
        for tool in tools.ENVOY, tools.REDIS, llm_d.PICKER:
            tool.install()
        node = file_digest(KVINDEX) if self.index == Index.KVINDEX else ""
        return file_digest(llm_d.PROGRAM) + node

    def start(self, engines, fleet):
        return self._remember(LlmDPool(self, engines, fleet))

    def restart(self, addresses, engines, fleet):
        """Unlike with other routers, the node keeps running, as does Redis."""
        (address,) = addresses
        pool = self._pools[address]
        pool.restart_pickers()
        return self._remember(pool)

    def _remember(self, pool):
        self._pools[pool.address] = pool
        return [pool.address]

    def check(self, address, cached_tokens):
        self._pools[address].check()


def tuned_llm_d(*, sticky=None, request_weight=None, index=Index.APPROXIMATE):
    """Returns llm-d with a scorer for the prompt tokens that an engine would have to compute.

    `sticky` are the parameters of a filter before it, which keeps only the engines with most of the prompt.
    `request_weight` adds a scorer for open requests: the engine with the most loses that many tokens.
    """
    scale = 262_144
    stages = []
    if sticky:
        source = {"prefixMatchInfoProducerName": index.producer}
        stages.append(
            (plugin("prefix-cache-affinity-filter", **sticky, **source), None)
        )
    stages.append((plugin("token-load-scorer", queueThresholdTokens=scale), scale))
    if request_weight:
        stages.append((plugin("active-request-scorer"), request_weight))
    # These plugins use no metrics of the engines, which need over a core to answer a scrape every 50 ms.
    return LlmD(tuple(stages), index, scrape_interval="3s")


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
    "llm-d, sticky": tuned_llm_d(sticky=STICKY),
    # The best of the same five on seed 1 of `long answers`.
    "llm-d, by load": tuned_llm_d(request_weight=6000),
    "llm-d, sticky with events": tuned_llm_d(
        sticky=STICKY, request_weight=500, index=Index.PRECISE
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
