"""Runs scenarios in their engines, and plays their traces to a node: the batches over ZeroMQ, and the queries over HTTP."""

import base64
import collections
import contextlib
import http.client
import itertools
import json
import pickle
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

import zmq

from fuzzer import sampling
from fuzzer.engine_server import EngineServer
from fuzzer.scenario import Scenario
from fuzzer.snapshot_server import SnapshotServer
from fuzzer.trace import Outage, Query, Trace
from rig import processes, tools
from rig.engines import VLLM_ENV
from rig.node import Node
from rig.processes import until

# A trace mostly waits for the node's next tick, so many play at once.
PARALLEL_TRACES = 48
TICK_SECONDS = 0.03
PACKAGE_PATH = Path(__file__).parents[1]
ENGINE_TOOLS = {"vllm": tools.VLLM, "sglang": tools.SGLANG}


@dataclass
class Answer:
    """The node's match for a query."""

    query: Query
    matched_tokens: int
    device_tokens: int
    state: str
    doubts: set[str]

    @property
    def excess(self):
        """The tokens by which the match is too long; negative if it is too short."""
        return self._excess(self.matched_tokens, self.query.reused_tokens)

    @property
    def device_excess(self):
        return self._excess(self.device_tokens, self.query.device_tokens)

    @property
    def excess_over_pages(self):
        """The tokens by which the match exceeds the full-attention pages that SGLang holds."""
        return self._excess(self.matched_tokens, self.query.apparent_tokens)

    def _excess(self, matched, reused):
        if self.query.lookup_end is not None:
            return min(matched, self.query.lookup_end) - reused
        # vLLM computes the last token of a prompt even if it is cached, so its lookup ends earlier.
        return 0 if matched == len(self.query.prompt.tokens) else matched - reused


@dataclass
class Run:
    scenario: Scenario
    trace: Trace
    answers: list[Answer]


def vllm_python(module, *arguments, with_plugin=True):
    """Returns the command and the variables that run a module of in_vllm/."""
    command = [tools.VLLM / "bin/python", "-m", f"fuzzer.in_vllm.{module}", *arguments]
    paths = [PACKAGE_PATH, VLLM_ENV["PYTHONPATH"]] if with_plugin else [PACKAGE_PATH]
    env = VLLM_ENV | {
        "PYTHONPATH": ":".join(map(str, paths)),
        "HF_HUB_OFFLINE": 1,
        "OMP_NUM_THREADS": 1,
        "HOME": tools.VLLM / "home",
    }
    return command, env


def sglang_python(module):
    """Returns the command and the variables that run a module of in_sglang/."""
    command = [tools.SGLANG / "bin/python", "-m", f"fuzzer.in_sglang.{module}"]
    env = {
        "PYTHONPATH": PACKAGE_PATH,
        "HF_HUB_OFFLINE": 1,
        "OMP_NUM_THREADS": 1,
        "HOME": tools.SGLANG / "home",
    }
    return command, env


class Player:
    """A node, and a process of each engine that a scenario has named. They end with the innermost scope.

    Needs the `ENGINE_TOOLS` of these engines.
    """

    def __init__(self):
        self._tracers = {}
        self._node = Node()
        self._worker_numbers = itertools.count()

    def play(self, scenarios):
        """Yields a `Run` for each scenario, in their order."""
        playing = collections.deque()
        with ThreadPoolExecutor(PARALLEL_TRACES) as threads:
            for scenario in scenarios:
                name = f"w{next(self._worker_numbers)}"
                trace = self._trace(scenario, name)
                playing.append(threads.submit(self._play, name, scenario, trace))
                while playing and (playing[0].done() or len(playing) > PARALLEL_TRACES):
                    yield playing.popleft().result()
            for future in playing:
                yield future.result()

    def _trace(self, scenario, model):
        engine = scenario.engine
        if engine not in self._tracers:
            self._tracers[engine] = start_tracer(engine)
        tracer = self._tracers[engine]
        try:
            pickle.dump((scenario, model), tracer.stdin)
            tracer.stdin.flush()
            return pickle.load(tracer.stdout)
        except (BrokenPipeError, EOFError):
            log = tracer.log.read_text()[-4000:]
            raise ChildProcessError(f"{engine}'s process has ended:\n{log}") from None

    def _play(self, name, scenario, trace):
        answers = []
        if trace.engine_error:
            return Run(scenario, trace, answers)
        with contextlib.ExitStack() as stack:
            if sampling.needs_samples(scenario.layout):
                node = Node()
                stack.callback(processes.kill, node.process)
                worker = SampledWorker(node, name, trace)
            else:
                worker = Worker(self._node, name, trace)
            stack.callback(worker.close)
            for step in trace.steps:
                if isinstance(step, bytes):
                    worker.publish(step)
                elif isinstance(step, Outage):
                    worker.lose(step)
                elif isinstance(step, Query):
                    answers.append(worker.ask(step))
                else:
                    worker.announce(step)
        return Run(scenario, trace, answers)


def start_tracer(engine):
    python = sglang_python if engine == "sglang" else vllm_python
    command, env = python("tracer")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    return processes.start(f"{engine}-tracer", *command, env=env, **pipes)


class Worker:
    """A registered worker with default settings, and a model of its own. The node asks its server for all other facts."""

    def __init__(self, node, name, trace):
        self._name = name
        self._node_address = node.address
        self._server = EngineServer(trace.routes)
        self._connection = http.client.HTTPConnection(node.address, timeout=120)
        self._events = zmq.Context.instance().socket(zmq.XPUB)
        self._events.sndhwm = 0
        self._events.bind("tcp://127.0.0.1:*")
        self._published = 0
        self._applied = 0
        definition = {
            "worker_id": name,
            "address": self._server.address,
            "endpoint": self._events.last_endpoint.decode(),
        }
        self._snapshots = None
        if trace.publisher_id:
            self._snapshots = SnapshotServer(trace.publisher_id)
            definition["snapshot_endpoint"] = self._snapshots.endpoint
        first = next((it for it in trace.steps if isinstance(it, bytes | Outage)), None)
        is_late = isinstance(first, Outage) and not first.next_batch
        if is_late:
            self._snapshots.advance(first.lost_batches - 1, first.snapshot)
        self._call("POST", "/v1/workers", definition)
        until("the node has asked the engine", lambda: self._status()["described"])
        until("the node has subscribed", lambda: self._events.poll(0))
        if not is_late:
            until("the node knows that it is connected", self._is_connected)

    def _status(self):
        (worker,) = self._call("GET", f"/v1/workers?model={self._name}")["workers"]
        return worker

    def _is_connected(self):
        row = self._match({"token_ids": [0]})
        return row["trust"]["reason"].startswith("connected")

    def publish(self, payload, snapshot=()):
        self._events.send_multipart([b"", self._published.to_bytes(8), payload])
        self._advance(1, snapshot)

    def _advance(self, batches, snapshot):
        self._published += batches
        if self._snapshots:
            self._snapshots.advance(self._published - 1, snapshot)

    def lose(self, outage):
        """Skips the lost batches, and waits until the node has fetched the snapshot."""
        if outage.next_batch:
            self._published += outage.lost_batches
            self.publish(outage.next_batch, outage.snapshot)
        else:
            self._advance(outage.lost_batches, outage.snapshot)

        def is_restored():
            trust = self._status()["streams"][0]["trust"]
            has_all = trust["applied_seq"] == self._published - 1
            return has_all and trust["state"] == "live"

        until(f"the node has restored {self._name} from a snapshot", is_restored)

    def announce(self, prompt):
        """Handles a prompt whose match cannot be judged. Its query would change nothing, so none is sent."""

    def ask(self, query):
        """Returns the match once the node has applied all batches."""
        row = self._settled_match(query.prompt)
        prefixes = {tier["tier"]: tier["prefix_tokens"] for tier in row["tiers"]}
        return Answer(
            query,
            matched_tokens=row["matched_tokens"],
            device_tokens=prefixes.get("device", 0),
            state=row["trust"]["state"],
            doubts=set(row["doubts"]),
        )

    def _settled_match(self, prompt):
        return self._once_applied(lambda: self._match(prompt_fields(prompt)))

    def _once_applied(self, fetch):
        """Returns the first result of `fetch` whose `trust` shows that the node has applied all batches."""

        def settled_result():
            result = fetch()
            trust = result["trust"]
            has_all = trust["applied_seq"] == self._published - 1
            is_settled = has_all and not trust["lag_ms"]
            return result if is_settled or not self._published else None

        if self._applied < self._published:
            time.sleep(TICK_SECONDS)
        what = f"the node has applied {self._published} batches of {self._name}"
        result = until(what, settled_result)
        self._applied = self._published
        return result

    def _match(self, fields):
        prompt = {"model": self._name, **fields}
        query = {"prompt": prompt, "lengths": False, "skip_hits": True}
        (row,) = self._call("POST", "/v1/match", query)["workers"]
        return row

    def _call(self, method, path, body=None):
        headers = {"content-type": "application/json", "grpc-timeout": "60S"}
        self._connection.request(method, path, body and json.dumps(body), headers)
        response = self._connection.getresponse()
        text = response.read()
        assert response.status == 200, text
        return json.loads(text)

    def close(self):
        self._call("DELETE", f"/v1/workers/{self._name}")
        self._connection.close()
        self._events.close(linger=0)
        self._server.close()
        if self._snapshots:
            self._snapshots.close()


class SampledWorker(Worker):
    """A worker whose every prompt is sampled, if the node wants it. It needs a node of its own; see sampling.py."""

    def announce(self, prompt):
        self._settled_match(prompt)

    def _settled_match(self, prompt):
        # Waiting by queries would spend the node's budget.
        self._once_applied(lambda: self._status()["streams"][0])
        return sampling.send_until_sampled(
            self._node_address, lambda: self._match(prompt_fields(prompt))
        )


def prompt_fields(prompt):
    return {
        "token_ids_le": base64.b64encode(prompt.tokens).decode(),
        "cache_salt": prompt.salt,
        "lora_name": prompt.adapter,
        "items": [asdict(image) for image in prompt.images],
    }
