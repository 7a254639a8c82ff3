"""The example router on `Match`: its policy, and its routes while nodes fail.

Nodes are killed, hang and are cut off. An engine is drained, and another joins late.
"""

import json
import shutil
import signal
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from rig import KVINDEX, processes, tools, web
from rig.endpoints import EchoEngine, SimulatedEngine
from rig.engines import CHAT, COMPLETIONS
from rig.node import Node
from rig.own_router import EXAMPLES, MatchRouter
from rig.pages import code_blocks, section
from rig.processes import until
from rig.relay import Relay

pytestmark = pytest.mark.needs(tools.VLLM)
MODEL = "simulated"
TOKENS = list(range(1024))
# For tests in which a busy machine must not cost an answer.
PATIENT = ("--timeout", 60)


def test_the_page_shows_the_whole_policy():
    (shown,) = code_blocks(
        section("docs/use/route-by-match.md", "The policy"), "python"
    )
    assert (EXAMPLES / "policy.py").read_text().endswith(shown)


def route(router, tokens):
    """Returns the address of the engine that gets a prompt."""
    with web.send(
        router.address, COMPLETIONS, {"model": MODEL, "prompt": tokens}
    ) as response:
        assert response.status == 200, response.read()
        return response.headers["x-engine"]


def echo_engines(node, *cached):
    engines = [EchoEngine() for _ in cached]
    for engine, tokens in zip(engines, cached, strict=True):
        node.add_worker(engine.address, MODEL, tokens, address=engine.address)
    return engines


@pytest.mark.parametrize("language", ["python", "rust"])
def test_only_a_long_match_attracts_requests_and_only_until_a_drain(node, language):
    first, second = engines = echo_engines(node, TOKENS, [7] * 16)
    router = MatchRouter([node], engines, *PATIENT)

    def choose(tokens):
        if language == "python":
            return route(router, tokens)
        body = json.dumps({"model": MODEL, "prompt": tokens})
        example = KVINDEX.parent / "examples/choose_engine"
        addresses = [engine.address for engine in engines]
        return processes.run(example, node.address, body, *addresses).stdout.strip()

    def choices(tokens):
        # After twice as many, the Python router would warm the second engine.
        return {choose(tokens) for _ in range(10)}

    # The Rust example has the default timeout, so a busy machine can cost it an answer.
    until("the match decides", lambda: choices(TOKENS) == {first.address})
    until("both engines are used", lambda: len(choices(TOKENS[:16] + [9] * 1000)) == 2)
    node.command("drain", first.address)
    until("the drain decides", lambda: choices(TOKENS) == {second.address})


def keeps_engine(node, engines, turn_age):
    """Returns whether the policy keeps a conversation at the first engine, whose match lacks its last turn."""
    program = f"""
import time, kvindex, policy
answer = kvindex.Client({node.address!r}, routing_timeout=60).match_tokens({MODEL!r}, range(1024))
engines = lambda: [policy.Engine(address) for address in {[engine.address for engine in engines]}]
turn = policy.Turn({engines[0].address!r}, 1000, time.monotonic() - {turn_age})
print(len({{policy.choose(engines(), answer, 1024, turn).address for _ in range(100)}}))
"""
    path = f"{EXAMPLES}:{EXAMPLES.parent / 'src'}:{tools.NEWEST_GRPC.folder}"
    done = processes.run(sys.executable, "-B", "-c", program, env={"PYTHONPATH": path})
    return int(done.stdout) == 1


@pytest.mark.needs(tools.NEWEST_GRPC)
def test_a_turn_that_the_index_does_not_show_yet_keeps_its_engine(node):
    engines = echo_engines(node, [6] * 16, [7] * 16)
    assert keeps_engine(node, engines, turn_age=-60)
    assert not keeps_engine(node, engines, turn_age=2)


@pytest.mark.needs(tools.NEWEST_GRPC)
def test_missed_events_keep_a_conversation_at_its_engine_only_until_a_clear(node):
    engines = echo_engines(node, [6] * 16, [7] * 16)
    batch = {"worker_id": engines[0].address, "generation": 2, "seq": 5, "events": []}
    node.call("/v1/publish", batch)
    assert keeps_engine(node, engines, turn_age=2)
    node.call("/v1/publish", batch | {"seq": 6, "events": [{"type": "cleared"}]})
    assert not keeps_engine(node, engines, turn_age=2)


@pytest.mark.parametrize(("warm", "new"), [(1, 1), (2, 1), (4, 4), (2, 6)])
def test_new_engines_are_warmed_without_moving_a_long_prompt(node, warm, new):
    long_prompt = TOKENS + [5] * 30_000
    cached = [long_prompt] + [TOKENS] * (warm - 1) + [[7] * 16] * new
    engines = echo_engines(node, *cached)
    router = MatchRouter([node], engines, *PATIENT)
    used = set()
    for _ in range(10 * len(engines)):
        used.add(route(router, TOKENS + [9] * 100))
        assert route(router, long_prompt) == engines[0].address
    assert used >= {engine.address for engine in engines[warm:]}


def test_a_failing_engine_costs_no_request_and_is_avoided(node):
    failing, healthy = engines = echo_engines(node, TOKENS, [7] * 16)
    failing.fault = 500
    router = MatchRouter([node], engines, *PATIENT)
    assert {route(router, TOKENS) for _ in range(20)} == {healthy.address}
    assert 0 < failing.failed_paths.count(COMPLETIONS) < 20


def send_failing_request(router):
    body = {"model": MODEL, "prompt": TOKENS}
    with web.send(router.address, COMPLETIONS, body) as response:
        assert response.status == 502


def test_a_request_that_fails_everywhere_moves_no_other_request(node):
    engines = echo_engines(node, TOKENS, [7] * 16, [8] * 16)
    router = MatchRouter([node], engines, *PATIENT)
    for engine in engines:
        engine.fault = 500
    send_failing_request(router)
    for engine in engines:
        engine.fault = None
    assert route(router, TOKENS) == engines[0].address


def test_two_failing_engines_do_not_excuse_each_other(node):
    *failing, healthy = engines = echo_engines(node, TOKENS, TOKENS, [7] * 16)
    router = MatchRouter([node], engines, *PATIENT)
    for engine in failing:
        engine.fault = 500
    send_failing_request(router)
    assert {route(router, TOKENS) for _ in range(10)} == {healthy.address}


def test_a_hot_prompt_spills_over_to_an_idle_engine(node):
    engines = [SimulatedEngine(node), SimulatedEngine(node)]
    router = MatchRouter([node], engines, *PATIENT)
    body = {"model": MODEL, "prompt": TOKENS[:256]}
    web.call(engines[0].address, COMPLETIONS, body)
    until(
        "the prompt is indexed", lambda: node.match(MODEL, TOKENS)[0]["matched_tokens"]
    )
    stream = body | {"stream": True, "max_tokens": 4096}
    with ExitStack() as stack:
        responses = [
            stack.enter_context(web.send(router.address, COMPLETIONS, stream))
            for _ in range(6)
        ]
    chosen = [response.headers["x-engine"] for response in responses]
    assert chosen[:2] == [engines[0].address] * 2
    assert engines[1].address in chosen


class Conversation:
    """A chat that begins with about 1,000 tokens of its own, and has no session id."""

    def __init__(self):
        self.messages = [{"role": "user", "content": uuid.uuid4().hex * 32}]

    def next_turn(self, server):
        """Returns the engine that a router has chosen."""
        body = {"model": MODEL, "messages": self.messages, "max_tokens": 1}
        with web.send(server.address, CHAT, body) as response:
            assert response.status == 200, response.read()
            answer = json.load(response)["choices"][0]["message"]
        self.messages += [answer, {"role": "user", "content": "Go on."}]
        return response.headers["x-engine"]


def next_turns(conversations, router):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(lambda one: one.next_turn(router), conversations))


def share_that_stays(before, after):
    return sum(old == new for old, new in zip(before, after, strict=True)) / len(before)


def wait_for_fresh_answers(router, engines):
    """Waits until the router finds 20 conversations in a row that only the index knows."""

    def finds_all():
        homes = [engines[number % len(engines)] for number in range(20)]
        conversations = {Conversation(): home for home in homes}
        for conversation, home in conversations.items():
            conversation.next_turn(home)
        return all(
            one.next_turn(router) == home.address for one, home in conversations.items()
        )

    until("the router has fresh answers", finds_all)


def start_cluster_behind(relays):
    peers = ",".join(relay.address for relay in relays)
    nodes = [
        Node(
            *("--cluster-listen", relay.target, "--cluster-advertise", relay.address),
            *("--cluster-peers", peers, "--compat-dialects", "infernex,dynamo"),
            *("--data-dir", processes.folder() / f"data/{number}"),
            wait=False,
        )
        for number, relay in enumerate(relays)
    ]
    for node in nodes:
        node.wait_until_ready()
    return nodes


def dialect_answers(node, engine):
    """Returns whether the answers of two dialects have a match."""
    infernex = {
        "server_ip": [engine.host],
        "body": {"token_ids": TOKENS, "block_size": 16},
    }
    with web.send(node.address, "/kv-cache/hit-rate", infernex) as first:
        (score,) = json.load(first)["server_score_list"]
    with web.send(
        node.address, "/query", {"model_name": MODEL, "token_ids": TOKENS}
    ) as second:
        instances = json.load(second)["instances"].values()
    has_hit = any(instance["longest_matched"] for instance in instances)
    return {score["l1_hit_ratio"] > 0, has_hit}


def replace_index(nodes):
    """Restarts the cluster without its data, and without the engines' replay sockets."""
    workers = nodes[0].workers()
    for node in nodes:
        processes.kill(node.process)
    shutil.rmtree(processes.folder() / "data")
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait_until_ready()
    for worker in workers:
        fields = ["worker_id", "model", "address", "engine", "engine_version"]
        definition = {field: worker[field] for field in fields}
        definition["streams"] = [{"endpoint": worker["streams"][0]["endpoint"]}]
        nodes[0].change("/v1/workers", definition)


def test_routes_survive_failing_nodes_a_drain_and_a_late_join(record):
    relays = [Relay() for _ in range(3)]
    nodes = start_cluster_behind(relays)
    engines = [SimulatedEngine(nodes[0]) for _ in range(3)]
    router = MatchRouter(nodes, engines)
    wait_for_fresh_answers(router, engines)

    processes.kill(nodes[1].process)
    wait_for_fresh_answers(router, engines)
    nodes[1].start()

    bad_node = nodes[2]
    web.call(engines[0].address, COMPLETIONS, {"model": MODEL, "prompt": TOKENS})
    until("dialects hit", lambda: dialect_answers(bad_node, engines[0]) == {True})
    bad_node.process.send_signal(signal.SIGSTOP)
    wait_for_fresh_answers(router, engines)

    # The node has lost its shards while it hung, and now hears from no leader.
    relays[2].is_cut = True
    bad_node.process.send_signal(signal.SIGCONT)
    until(
        "dialects miss",
        lambda: dialect_answers(bad_node, engines[0]) == {False},
    )
    wait_for_fresh_answers(router, engines)
    assert "cut off" in bad_node.command("watch", check=False).stderr
    assert bad_node.match(MODEL, TOKENS)[0]["trust"]["state"] == "suspect"
    web.call(bad_node.address, "/readyz")
    relays[2].is_cut = False

    conversations = [Conversation() for _ in range(40)]
    drained = engines[0]
    assert drained.address in next_turns(conversations, router)
    nodes[0].change("/v1/drain", {"worker_id": drained.host})
    until(
        "the drain takes effect",
        lambda: drained.address not in next_turns(conversations, router),
    )

    before = next_turns(conversations, router)
    replace_index(nodes)
    wait_for_fresh_answers(router, engines)
    # The drain was lost with the index. The policy would move conversations to warm that engine.
    nodes[0].change("/v1/drain", {"worker_id": drained.host})
    stays = [
        share_that_stays(before, next_turns(conversations, router)) for _ in range(2)
    ]
    record(f"{min(stays):.0%} of the conversations stay after a late join")
    assert min(stays) >= 0.95


def test_conversations_stay_when_the_router_restarts_but_only_with_the_index(
    node, record
):
    engines = [SimulatedEngine(node) for _ in range(3)]
    conversations = [Conversation() for _ in range(40)]

    def turns_at_a_new_router():
        return next_turns(conversations, MatchRouter([node], engines, *PATIENT))

    before = turns_at_a_new_router()
    with_index = share_that_stays(before, turns_at_a_new_router())
    processes.kill(node.process)
    without_index = share_that_stays(before, turns_at_a_new_router())
    record(f"{with_index:.0%} stay with the index, {without_index:.0%} without")
    assert without_index < 0.9 <= with_index


def test_a_node_that_has_not_joined_says_so():
    node = Node(
        *(
            "--cluster-listen",
            "127.0.0.1:19000",
            "--cluster-peers",
            "127.0.0.1:4,127.0.0.1:5",
        ),
        *("--compat-dialects", "infernex,dynamo"),
        wait=False,
    )
    until(
        "the node looks for peers",
        lambda: b"not joined" in web.send(node.address, "/readyz").read(),
    )
    with pytest.raises(OSError, match="503 .*has not joined"):
        node.match(MODEL, TOKENS)
    for command in ["workers"], ["cluster", "status"], ["doctor"]:
        done = node.command(*command, check=False)
        assert done.returncode != 0, command
        assert "has not joined" in done.stdout + done.stderr, command
    assert dialect_answers(node, EchoEngine()) == {False}
    older_call = {"server_ip": ["10.0.0.7"], "body": {"model": MODEL, "messages": "Hi"}}
    assert node.call("/match_sort", older_call)["server_score_list"] == [
        {"10.0.0.7": 0}
    ]
