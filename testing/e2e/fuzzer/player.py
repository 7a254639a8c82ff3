"""Runs scenarios in vLLM, and plays their traces to a node: the batches over ZeroMQ, and the queries over HTTP."""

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

from fuzzer.scenario import Scenario
from fuzzer.trace import Query, Trace
from rig import processes, tools
from rig.engines import VLLM_ENV
from rig.node import Node
from rig.processes import until

# A trace mostly waits for the node's next tick, so many play at once.
PARALLEL_TRACES = 48
TICK_SECONDS = 0.03
PACKAGE_PATH = Path(__file__).parents[1]
VLLM_VERSION = tools.VLLM.wheels[0].removeprefix("vllm==")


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

    def _excess(self, matched, reused):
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


class Player:
    """A process of vLLM and a node. Both end with the innermost scope. Needs `tools.VLLM`."""

    def __init__(self):
        command, env = vllm_python("tracer")
        self._vllm = processes.start(
            "tracer", *command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        self._node = Node()
        self._worker_numbers = itertools.count()

    def play(self, scenarios):
        """Yields a `Run` for each scenario, in their order."""
        playing = collections.deque()
        with ThreadPoolExecutor(PARALLEL_TRACES) as threads:
            for scenario in scenarios:
                name = f"w{next(self._worker_numbers)}"
                trace = self._trace(scenario)
                playing.append(threads.submit(self._play, name, scenario, trace))
                while playing and (playing[0].done() or len(playing) > PARALLEL_TRACES):
                    yield playing.popleft().result()
            for future in playing:
                yield future.result()

    def _trace(self, scenario):
        try:
            pickle.dump(scenario, self._vllm.stdin)
            self._vllm.stdin.flush()
            return pickle.load(self._vllm.stdout)
        except (BrokenPipeError, EOFError):
            log = self._vllm.log.read_text()[-4000:]
            raise ChildProcessError(f"vLLM's process has ended:\n{log}") from None

    def _play(self, name, scenario, trace):
        answers = []
        with contextlib.closing(Worker(self._node, name)) as worker:
            for step in trace.steps:
                if isinstance(step, Query):
                    answers.append(worker.ask(step))
                else:
                    worker.publish(step)
        return Run(scenario, trace, answers)


class Worker:
    """A registered worker with default settings, and a model of its own."""

    def __init__(self, node, name):
        self._name = name
        self._connection = http.client.HTTPConnection(node.address, timeout=120)
        self._events = zmq.Context.instance().socket(zmq.XPUB)
        self._events.sndhwm = 0
        self._events.bind("tcp://127.0.0.1:*")
        self._published = 0
        self._applied = 0
        definition = {
            "worker_id": name,
            "model": name,
            "engine": "vllm",
            "engine_version": VLLM_VERSION,
            "endpoint": self._events.last_endpoint.decode(),
        }
        self._call("POST", "/v1/workers", definition)
        until("the node has subscribed", lambda: self._events.poll(0))
        until("the node knows that it is connected", self._is_connected)

    def _is_connected(self):
        row = self._match({"token_ids": [0]})
        return row["trust"]["reason"].startswith("connected")

    def publish(self, payload):
        self._events.send_multipart([b"", self._published.to_bytes(8), payload])
        self._published += 1

    def ask(self, query):
        """Returns the match once the node has applied all batches."""
        if self._applied < self._published:
            time.sleep(TICK_SECONDS)
        row = until(
            f"the node has applied {self._published} batches of {self._name}",
            lambda: self._settled_match(query.prompt),
        )
        self._applied = self._published
        prefixes = {tier["tier"]: tier["prefix_tokens"] for tier in row["tiers"]}
        return Answer(
            query,
            matched_tokens=row["matched_tokens"],
            device_tokens=prefixes.get("device", 0),
            state=row["trust"]["state"],
            doubts=set(row["doubts"]),
        )

    def _settled_match(self, prompt):
        fields = {
            "token_ids_le": base64.b64encode(prompt.tokens).decode(),
            "cache_salt": prompt.salt,
            "lora_name": prompt.adapter,
            "items": [asdict(image) for image in prompt.images],
        }
        row = self._match(fields)
        trust = row["trust"]
        is_settled = trust["applied_seq"] == self._published - 1 and not trust["lag_ms"]
        return row if is_settled or not self._published else None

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
