"""Other projects' clients, unchanged, against a node's dialects. docs/reference/tested.md lists them.

MindIE Motor 3.0's client and policy register engines, and choose the one that has the prompt.
"""

import json
import random
import subprocess
from pathlib import Path

import pytest

from rig import KVINDEX, processes, tools, web
from rig.endpoints import Endpoint
from rig.engines import COMPLETIONS
from rig.node import Node
from rig.processes import until

MODEL = "simulated"
EVENT_PORT = 5557
REPLAY_PORT = 6590


def start_engine():
    """Starts a simulated engine that does not register itself."""
    engine = Endpoint()
    sockets = {
        "endpoint": f"tcp://{engine.host}:{EVENT_PORT}",
        "replay_endpoint": f"tcp://{engine.host}:{REPLAY_PORT}",
    }
    flags = "--listen", engine.address, "--kv-events-config", json.dumps(sockets)
    process = processes.start(engine.host, KVINDEX, "demo", "engine", *flags)
    until(
        "the engine is ready",
        lambda: web.call(engine.address, "/v1/models"),
        process=process,
    )
    return engine


class Motor:
    """Motor's client and policy. They register the engines at the node."""

    def __init__(self, node, engines):
        self._process = processes.start(
            "motor",
            tools.VLLM / "bin/python",
            "-P",
            Path(__file__).with_name("rig") / "motor_policy.py",
            env={"PYTHONPATH": tools.MOTOR.folder},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        settings = {
            "conductor_service": "127.0.0.1",
            "http_server_port": node.port,
            "block_size": 16,
            "endpoint": f"tcp://*:{EVENT_PORT}",
            "replay_endpoint": f"tcp://*:{REPLAY_PORT}",
        }
        hosts = [engine.host for engine in engines]
        job = {"settings": settings, "hosts": hosts, "model": MODEL}
        print(json.dumps(job), file=self._process.stdin, flush=True)

    def ask(self, line):
        """Returns the host that Motor chooses for a prompt, or `None`. Motor's log lines are skipped."""
        print(line, file=self._process.stdin, flush=True)
        answers = (line for line in self._process.stdout if line.startswith("answer "))
        return json.loads(next(answers).removeprefix("answer "))


@pytest.mark.needs(tools.VLLM, tools.MOTOR)
def test_motor_3_0_registers_engines_and_chooses_the_one_with_the_prompt():
    dice = random.Random(1)
    node = Node("--compat-dialects", "mooncake")
    engines = [start_engine() for _ in range(3)]
    prompts = [dice.choices(range(1000), k=300) for _ in range(12)]
    owners = [dice.choice(engines) for _ in prompts]
    for owner, prompt in zip(owners, prompts, strict=True):
        web.call(
            owner.address,
            COMPLETIONS,
            {"model": MODEL, "prompt": prompt, "max_tokens": 1},
        )

    motor = Motor(node, engines)
    assert motor.ask([1] * 300) is None, (
        "Motor balances the load if no engine has the prompt"
    )
    for prompt in prompts:
        until(
            "the node has the prompt",
            lambda prompt=prompt: node.match(MODEL, prompt)[0]["matched_tokens"],
        )
    assert [motor.ask(prompt) for prompt in prompts] == [owner.host for owner in owners]

    motor.ask("unregister")
    assert node.workers() == []
