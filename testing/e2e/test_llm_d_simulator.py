"""A node follows llm-d's real engine simulator, as docs/engines/llm-d-simulator.md describes it.

Matches equal the simulator's `cached_tokens` in both event formats. Also checks its counters, and `doctor`'s advice.
"""

import json
import os
import secrets

import pytest

from rig import KVINDEX, ROOT, pages, processes, tools, web
from rig.processes import ports, until

pytestmark = pytest.mark.provided(tools.LLM_D_SIMULATOR)

PAGE = ROOT / "docs/engines/llm-d-simulator.md"
CHAT = "/v1/chat/completions"
# Advice that is right for vLLM, and that the simulator cannot follow.
VLLM_ADVICE = (
    "vllm serve",
    "--kv-events-config",
    "--enable-scale-out",
    "PYTHONHASHSEED",
    "replay_endpoint",
)


class Simulator:
    def __init__(self, *flags):
        port = next(ports)
        self.address = f"127.0.0.1:{port}"
        self.event_port = next(ports)
        process = processes.start(
            f"simulator-{port}",
            *(tools.LLM_D_SIMULATOR.path, "--port", port, "--model", "sim"),
            *("--max-model-len", 8192, "--force-dummy-tokenizer", "--enable-kvcache"),
            *("--kv-cache-size", 100_000),
            *("--zmq-endpoint", f"tcp://127.0.0.1:{self.event_port}", *flags),
            env={"POD_IP": "127.0.0.1"},
        )
        wait_until_healthy(self.address, process)

    def register(self, node):
        endpoint = f"bind+tcp://127.0.0.1:{self.event_port}"
        node.command("register", self.address, "--endpoint", endpoint)

        def is_connected():
            (stream,) = node.workers()[0]["streams"]
            return stream["trust"]["reason"].startswith("connected")

        until("the simulator has connected", is_connected)

    def cached_tokens(self, chat):
        usage = json.loads(web.call(self.address, CHAT, chat))["usage"]
        return usage["prompt_tokens_details"]["cached_tokens"]

    def token_ids(self, chat):
        return json.loads(web.call(self.address, f"{CHAT}/render", chat))["token_ids"]


def wait_until_healthy(address, process):
    until(
        "the simulator runs",
        lambda: web.send(address, "/health").status == 200,
        process=process,
    )


def new_text(words):
    return " ".join(secrets.token_hex(2) for _ in range(words))


def chat_with(text):
    return {
        "model": "sim",
        "max_tokens": 4,
        "messages": [{"role": "user", "content": text}],
    }


def doctor(node):
    """Returns the report as one line, after checking that it has no advice for a real vLLM."""
    report = " ".join(node.command("doctor").stdout.split())
    assert not [advice for advice in VLLM_ADVICE if advice in report], report
    return report


@pytest.mark.parametrize(
    "flags", [[], ["--use-vllm-map-event-format"]], ids=["arrays", "maps"]
)
def test_matches_equal_the_simulators_cached_tokens(node, flags):
    simulator = Simulator(*flags)
    simulator.register(node)
    shared = new_text(300)
    texts = [
        new_text(700),
        shared,
        f"{shared} {new_text(200)}",
        f"{shared} {new_text(400)}",
    ]
    for text in texts:
        simulator.cached_tokens(chat_with(text))
    # One probe leaves a cached prompt in its middle, and one begins there.
    probes = [*texts, f"{texts[0][:2000]} {new_text(100)}", texts[0][1000:]]
    tokens = [simulator.token_ids(chat_with(text)) for text in probes]

    def match(prompt):
        rows = node.match("sim", prompt)
        return rows[0]["matched_tokens"] if rows else 0

    until("the last batch has arrived", lambda: match(tokens[len(texts) - 1]) > 600)
    matches = [match(prompt) for prompt in tokens]
    assert matches == [simulator.cached_tokens(chat_with(text)) for text in probes]
    assert node.match("sim", tokens[0])[0]["trust"]["state"] == "partial"
    assert " 0 with warnings" in doctor(node)


def test_hits_has_the_hit_rate_of_the_simulators_counters(node):
    simulator = Simulator()
    simulator.register(node)

    def has_hit_rate():
        chat = chat_with(new_text(700))
        for _ in range(2):
            simulator.cached_tokens(chat)
        return "hit rate is unknown" not in node.command("hits").stdout

    until("the counters are read", has_hit_rate)


def test_doctor_leads_from_each_wrong_registration_to_the_right_one(node):
    simulator = Simulator()
    node.command("register", simulator.address)
    until("doctor names the page", lambda: PAGE.name in doctor(node))
    unused_port = f"tcp://*:{next(ports)}"
    node.command("register", simulator.address, "--replace", "--endpoint", unused_port)
    until("doctor names the flag", lambda: "--zmq-endpoint" in doctor(node))
    assert "only connects" not in doctor(node)
    as_for_vllm = f"tcp://127.0.0.1:{simulator.event_port}"
    node.command("register", simulator.address, "--replace", "--endpoint", as_for_vllm)
    until("doctor names the direction", lambda: "only connects" in doctor(node))


@pytest.mark.needs(tools.SHELL)
def test_the_pages_commands_give_its_match(own_network, folder):
    start, query = pages.code_blocks(PAGE.read_text(), "sh")
    (folder / "llm-d-inference-sim").symlink_to(tools.LLM_D_SIMULATOR.path)
    env = {
        "PATH": f"{folder}:{KVINDEX.parent}:{tools.SHELL / 'bin'}:{os.environ['PATH']}"
    }
    processes.start("node", KVINDEX, "serve")
    wait_until_healthy(
        "127.0.0.1:8000", processes.start("simulator", "sh", "-c", start, env=env)
    )
    until("the node is ready", lambda: web.call("127.0.0.1:9590", "/readyz"))
    output = processes.run("sh", "-ec", query, env=env, cwd=folder).stdout
    (shown,) = pages.code_blocks(PAGE.read_text(), "text")
    assert shown.removesuffix(" …\n") in output, output
