"""The routers that `ttft.py` compares, with their settings. Peers are installed from their makers' wheels."""

import hashlib
import json
import sys
from dataclasses import dataclass
from pathlib import Path

from bench.node.dynamo import DYNAMO
from rig import KVINDEX, gateway, processes, tools, web
from rig.engines import BLOCK_SIZE, MODEL
from rig.node import Node
from rig.own_router import EXAMPLES, MatchRouter
from rig.processes import ports, until

SMG = tools.Tool("smg", wheels=("smg==1.13.0",))
VLLM_ROUTER = tools.Tool("vllm-router", wheels=("vllm-router==0.1.17",))
DYNAMO_WORKER = Path(__file__).with_name("dynamo_worker.py")


class Router:
    """A router's settings. The `repr` of a subclass identifies them in the file of runs."""

    def install(self):
        """Installs the program unless it is there, and returns its version."""
        raise NotImplementedError

    def start(self, engines, fleet):
        """Starts the router in the current scope, and returns the addresses of its replicas."""
        raise NotImplementedError

    def check(self, address, cached_tokens):
        """Fails if the router was impaired in a run. The engines found `cached_tokens` in their caches."""


@dataclass(frozen=True)
class Kvindex(Router):
    """One node, and replicas of `kvindex router`."""

    flags: str = ""
    replicas: int = 1

    def install(self):
        with KVINDEX.open("rb") as program:
            return hashlib.file_digest(program, "sha256").hexdigest()

    def start(self, engines, fleet):
        node = Node()
        for engine in engines:
            engine.register(node)
        flags = self.flags.split()
        routers = [gateway.Router(node, *flags) for _ in range(self.replicas)]
        for router in routers:
            router.wait("indexed_endpoints", len(engines))
        return [router.address for router in routers]


@dataclass(frozen=True)
class MatchExample(Router):
    """One node, and the Python example that chooses engines by their prefix matches."""

    def install(self):
        code = b"".join(path.read_bytes() for path in sorted(EXAMPLES.glob("*.py")))
        return Kvindex().install() + hashlib.sha256(code).hexdigest()

    def start(self, engines, fleet):
        node = Node()
        for engine in engines:
            engine.register(node)
        return [MatchRouter([node], engines).address]


@dataclass(frozen=True)
class SglangFork(Router):
    """SMG or vllm-router. Both descend from SGLang's router, and share most of its flags."""

    tool: tools.Tool
    arguments: str
    readiness_path: str

    def install(self):
        self.tool.install()
        return self.tool.folder.name

    def start(self, engines, fleet):
        port = next(ports)
        address = f"127.0.0.1:{port}"
        process = processes.start(
            self.tool.name,
            self.tool / f"bin/{self.tool.name}",
            *self.arguments.split(),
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
        return [address]


def smg(flags=""):
    arguments = f"launch --policy cache_aware --disable-tokenizer-autoload {flags}"
    return SglangFork(SMG, arguments, "/readiness")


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
    "round robin": Kvindex("--policy round_robin"),
}
ROUTERS = PEERS | {
    "kvindex": Kvindex(),
    "kvindex, 3 replicas": Kvindex(replicas=3),
    "Match example": MatchExample(),
}
