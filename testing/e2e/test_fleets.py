"""Fleets as people deploy them: real servers without KV events, and the pods of InferNex's chart.

Checks with vLLM, SGLang, llama.cpp and Envoy:
- Conversations stay at their engine and their rank.
- The advised event sockets of a local engine stay on loopback.
- llama.cpp gets no advice for vLLM, no request for another model, and no ejection for a slow prefill.
- InferNex's pairs go to its proxy.
"""

import json
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from rig import ROOT, chart, processes, tools, web
from rig.endpoints import EchoEngine
from rig.engines import BLOCK_SIZE, CHAT, Sglang, Vllm
from rig.gateway import PATIENT, Envoy, Picker, Router
from rig.kubefake import Kubefake
from rig.llama_cpp import LlamaCpp
from rig.node import Node
from rig.processes import until
from rig.requests import MATCHED_WORDS, STREAMED, chat, message, text
from rig.truth import cached_tokens, prompt_tokens

needs_vllm = pytest.mark.needs(tools.VLLM, tools.MODEL_FILES)
needs_llama_cpp = pytest.mark.needs(tools.LLAMA_CPP)

CONVERSATIONS = 10
TURNS = 5
# The end of a prompt has the template's request for an answer, and a part of a block.
UNCACHED_END = 2 * BLOCK_SIZE
# Twice the time after which a silent vLLM is ejected.
SILENT_SECONDS = 8
# 127.0.0.1 in /proc/net/tcp.
LOOPBACK_IN_PROC = "0100007F"


def router_for(node, engines, ranks=1):
    for engine in engines:
        node.command("register", engine.wait_until_ready().address)
    router = Router(node, *PATIENT)
    router.wait("endpoints", len(engines))
    assert [len(worker["ranks"]) for worker in node.workers()] == [ranks] * len(engines)
    return router


class Conversation:
    """All conversations have one system prompt, which is longer than their own part."""

    def __init__(self, router, number):
        self.router = router
        self.number = number
        self.messages = [message("system", text("shared", MATCHED_WORDS))]
        self.prompt_tokens = 0

    def take_turn(self):
        """Returns true if the turn has found the previous one in the cache, by the engine's own word."""
        question = text((self.number, len(self.messages)), 50)
        self.messages.append(message("user", question))
        answer = web.call(self.router.address, *chat(*self.messages, max_tokens=4))
        content = json.loads(answer)["choices"][0]["message"]["content"]
        self.messages.append(message("assistant", content or ""))
        is_hit = cached_tokens(answer) >= self.prompt_tokens - UNCACHED_END
        self.prompt_tokens = prompt_tokens(answer)
        return is_hit


def share_that_stays(router):
    """The first turns come at once, and spread. Later ones come singly, because a turn may leave an engine that is busy."""
    conversations = [Conversation(router, number) for number in range(CONVERSATIONS)]
    with ThreadPoolExecutor(CONVERSATIONS) as pool:
        list(pool.map(Conversation.take_turn, conversations))
    hits = [each.take_turn() for _ in range(1, TURNS) for each in conversations]
    return sum(hits) / len(hits)


@needs_vllm
@pytest.mark.parametrize("servers, ranks", [(2, 1), (1, 2)])
def test_turns_stay_at_their_rank_without_events(servers, ranks, node):
    blocks = "--num-gpu-blocks-override", 4096
    engines = [Vllm(*blocks, ranks=ranks, has_events=False) for _ in range(servers)]
    router = router_for(node, engines, ranks)
    assert all(worker["without_events"] for worker in node.workers())
    share = share_that_stays(router)
    print(f"{share:.0%} of the later turns stay")
    assert share >= 0.95
    for engine in engines:
        for rank in range(ranks):
            series = f'vllm:prompt_tokens_total{{engine="{rank}",model_name="smol"}}'
            assert web.metric(engine.address, series) > 0, "each rank has served"


def listening_hosts(port):
    """Returns the addresses at which a TCP port listens, as the kernel writes them."""
    tables = [Path("/proc/net", name) for name in ("tcp", "tcp6")]
    lines = [line for table in tables for line in table.read_text().splitlines()]
    found = (re.search(rf": (\w+):{port:04X} \w+:0000 0A ", line) for line in lines)
    return {each[1] for each in found if each}


@pytest.mark.parametrize(
    "kind, ranks",
    [
        pytest.param(Vllm, 2, marks=needs_vllm),
        pytest.param(
            Sglang, 1, marks=pytest.mark.needs(tools.SGLANG, tools.MODEL_FILES)
        ),
    ],
)
def test_advised_event_sockets_are_on_loopback_and_are_followed(kind, ranks, node):
    engine = kind(ranks=ranks, has_events=False).wait_until_ready()
    node.command("register", engine.address)

    def advised_config():
        printed = node.command("doctor", "--output", "json", check=False).stdout
        for finding in json.loads(printed):
            if finding["check"] == "engine flags":
                return re.search(r"--kv-events-config '(.*)'", finding["next"])[1]
        return None

    config = until("doctor prints the command", advised_config)
    config = config.replace(":5557", f":{engine.event_port}")
    config = config.replace(":6590", f":{engine.replay_port}")
    processes.kill(engine.process)
    # The rig sets VLLM_HOST_IP as the command does.
    engine.flags += ["--kv-events-config", config]
    engine.start()
    engine.wait_until_ready()

    def live_streams():
        for rank in range(ranks):
            request = chat(message("user", text(time.time(), 100)))
            headers = {"x-data-parallel-rank": str(rank)} if ranks > 1 else None
            web.call(engine.address, *request, headers=headers)
        streams = node.workers()[0]["streams"]
        states = [stream["trust"]["state"] for stream in streams]
        return states == ["live"] * ranks and streams

    for stream in until("all ranks are live", live_streams):
        for endpoint in stream["endpoint"], stream["replay_endpoint"]:
            port = int(endpoint.rsplit(":", 1)[1])
            assert listening_hosts(port) == {LOOPBACK_IN_PROC}, endpoint


@needs_llama_cpp
def test_llama_cpp_keeps_its_conversations_and_gets_no_advice_for_vllm(node):
    router = router_for(node, [LlamaCpp(), LlamaCpp()])
    assert [worker["engine"] for worker in node.workers()] == ["other"] * 2
    conversation = Conversation(router, 0)
    assert all(conversation.take_turn() for _ in range(TURNS))
    for command in "workers", "doctor", "hits":
        done = node.command(command, check=False)
        for word in "vllm serve", "--kv-events-config", "--enable-":
            assert word not in (done.stdout + done.stderr).lower(), command
    assert router.metric('blind_total{reason="tokenizer_rejected"}') == 0
    # llama.cpp itself would answer this name.
    other_model = chat(message("user", "Hello"), model="other")
    assert web.send(router.address, *other_model).status == 404


@needs_llama_cpp
def test_frozen_llama_cpp_is_ejected_but_keeps_its_requests(node):
    servers = [LlamaCpp(), LlamaCpp()]
    router = router_for(node, servers)
    request = chat(message("user", "Hello"), max_tokens=4, **STREAMED)
    slow = servers[0].process
    slow.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor(max_workers=64) as pool:
        # The other server answers meanwhile, as it must for an ejection.
        answers = []

        def send_one():
            answers.append(pool.submit(web.call, router.address, *request))
            time.sleep(1)

        def is_ejected():
            send_one()
            return "stalled" in router.process.log.read_text()

        try:
            until("the frozen server is ejected", is_ejected)
            for _ in range(SILENT_SECONDS):
                send_one()
        finally:
            slow.send_signal(signal.SIGCONT)
        assert all("[DONE]" in answer.result() for answer in answers)
    assert "the engine hangs" not in router.process.log.read_text()


class Infernex:
    """The pods of InferNex's default values, with a server at each address that describes the requests it gets."""

    def __init__(self):
        file = ROOT / "testing/deployments/infernex-default.yaml"
        self.servers = {}
        pods = []
        for written in yaml.safe_load(file.read_text())["pods"]:
            server = EchoEngine()
            self.servers[written["labels"].get("openfuyao.com/pdRole")] = server
            ready = [{"type": "Ready", "status": "True"}]
            pods.append(
                {
                    "kind": "Pod",
                    "metadata": {"name": written["name"], "labels": written["labels"]},
                    "spec": {
                        key: written.get(key, [])
                        for key in ("initContainers", "containers", "volumes")
                    },
                    "status": {"podIP": server.host, "conditions": ready},
                }
            )
        pool = {
            "selector": {
                "matchLabels": {"openfuyao.com/pdGroupID": "qwen3-8b-2p2d-01"}
            },
            "targetPorts": [{"number": 8000}],
        }
        self.api = Kubefake(
            [
                *pods,
                {"kind": "InferencePool", "metadata": {"name": "pool"}, "spec": pool},
            ]
        )
        # What `Picker` reads of a pool.
        self.api.engines = [self.servers["prefill"], self.servers["decode"]]
        values = yaml.safe_load((chart.CHART / "examples/infernex.yaml").read_text())
        selector = values["config"]["discovery"]["pod_selector"]
        flags = "--discovery-source", "kubernetes", "--discovery-pod-selector", selector
        self.node = Node(*flags, env={"KUBECONFIG": self.api.kubeconfig})
        until("both engines are workers", lambda: len(self.node.workers()) == 2)

    def ask(self, address):
        """Returns the role of the server that has answered, and the headers that it got."""
        _, body = chat(message("user", "Hello"))
        echo = json.loads(web.call(address, CHAT, body | {"model": "Qwen/Qwen3-8B"}))
        roles = {server.address: role for role, server in self.servers.items()}
        return roles[echo["engine"]], echo["headers"]


@pytest.mark.needs(tools.ENVOY)
def test_pair_of_infernex_goes_to_the_proxy_of_its_group():
    stack = Infernex()
    router = Router(stack.node, *PATIENT)
    router.wait("endpoints", 2)
    picker = Picker(stack.node, "--plaintext", *PATIENT, pool=stack.api)
    picker.wait("indexed_endpoints", 2)
    for front in router, Envoy([picker]):
        server, headers = stack.ask(front.address)
        assert server == "leader"
        for role in "prefill", "decode":
            header = f"x-openfuyao-{role}-pod-address-port"
            assert headers[header] == stack.servers[role].address


def test_router_calls_the_engines_of_infernex_while_its_proxy_refuses_them():
    stack = Infernex()
    router = Router(stack.node, *PATIENT)
    router.wait("endpoints", 2)
    stack.servers["leader"].fault = 400
    assert stack.ask(router.address)[0] == "decode"
    assert stack.servers["leader"].failed_paths == [CHAT]
