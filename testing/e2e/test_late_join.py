"""An index joins a real engine that already runs, or loses its events. Queries recover the shared system prompt.

After a late join and after lost batches, a node, each node of three and `FleetIndex` match at least 95 % of the tokens
that vLLM or SGLang has cached. Further cases are salts and adapters, four clients at once, a discovered pod with its
own hash seed, the call of SGLang's router, and a long system prompt behind the router.
"""

import functools
import json
import random
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from rig import ROOT, processes, tools, web
from rig.embedder import Embedder
from rig.engines import ADAPTER, BLOCK_SIZE, MODEL, Sglang, Vllm
from rig.gateway import EXPLAIN, PATIENT, Router
from rig.kubefake import Kubefake
from rig.node import Node, start_cluster
from rig.pool import sglang_hashes
from rig.processes import until
from rig.requests import chat, completion, message, text
from rig.truth import LossyRelay, Observer, add_to_truth_table, cached_tokens

# Stands for the default of 10,000 batches, which a busy engine fills in minutes.
REPLAY_BUFFER = {"buffer_steps": 5}
ENGINES = {
    "vllm": lambda: Vllm("--max-model-len", 4096, events=REPLAY_BUFFER),
    "sglang": lambda: Sglang(events=REPLAY_BUFFER),
}
VLLM = pytest.param("vllm", marks=pytest.mark.needs(tools.VLLM, tools.MODEL_FILES))
SGLANG = pytest.param(
    "sglang", marks=pytest.mark.needs(tools.SGLANG, tools.MODEL_FILES)
)
both_engines = pytest.mark.parametrize("engine", [VLLM, SGLANG], indirect=True)
on_vllm = pytest.mark.parametrize("engine", [VLLM], indirect=True)

dice = random.Random(1)


def tokens(length):
    return dice.choices(range(1000, 40_000), k=length)


@pytest.fixture(scope="module")
def engines(module_scope):
    @functools.cache
    def start(name):
        with processes.within(module_scope):
            return ENGINES[name]().wait_until_ready()

    return start


@pytest.fixture
def engine(request, engines):
    return engines(request.param)


@pytest.fixture
def relay(engine):
    relay = LossyRelay(engine)
    yield relay
    relay.close()


def serve(engine, prompt, **fields):
    """Returns the cached tokens."""
    return cached_tokens(
        web.call(engine.address, *completion(prompt, max_tokens=1, **fields))
    )


def overflow_replay_buffer(engine):
    for _ in range(2 * REPLAY_BUFFER["buffer_steps"]):
        serve(engine, tokens(BLOCK_SIZE + 1))


def lose_batches(engine, relay):
    """Loses more batches than a replay can return."""
    relay.drops = True
    last_seq = relay.last_seq + 2 * REPLAY_BUFFER["buffer_steps"]
    overflow_replay_buffer(engine)
    until("the relay has dropped the batches", lambda: relay.last_seq >= last_seq)
    relay.drops = False


class Indexes:
    """A single node, a cluster and an embedded index, which follow one engine through a relay."""

    def __init__(self, engine, relay):
        self.engine = engine
        single = Node()
        cluster = start_cluster()
        for node in single, cluster[0]:
            engine.register(node, relay.port, replay=False)
        embedder = Embedder(engine, relay.port)
        nodes = {"a single node": single}
        nodes |= {f"node {number} of 3": node for number, node in enumerate(cluster, 1)}
        self._matchers = {
            name: self._node_matcher(node) for name, node in nodes.items()
        }
        self._matchers["FleetIndex"] = lambda prompt: int(
            re.search(r"(\d+) tokens", embedder.match(prompt))[1]
        )
        self._wait_for_subscriptions()

    def _node_matcher(self, node):
        return lambda prompt: Observer(self.engine, node).match(prompt)[
            "matched_tokens"
        ]

    def match(self, prompt):
        """Returns the matched tokens of each index."""
        return {name: match(prompt) for name, match in self._matchers.items()}

    def _send_marker(self):
        marker = tokens(BLOCK_SIZE + 1)
        serve(self.engine, marker)
        return marker

    def _have(self, marker):
        return all(self.match(marker).values())

    def _wait_for_subscriptions(self):
        markers = []

        def any_marker_arrived():
            markers.append(self._send_marker())
            return any(map(self._have, markers))

        until("each index receives events", any_marker_arrived)

    def catch_up(self):
        marker = self._send_marker()
        until("each index has the engine's last event", lambda: self._have(marker))


@both_engines
@pytest.mark.parametrize("fault", ["late join", "lost batches"])
def test_each_kind_of_index_recovers_the_system_prompt(
    engine, relay, fault, record_property, record
):
    system = tokens(128)
    if fault == "late join":
        serve(engine, system + tokens(100))
        overflow_replay_buffer(engine)
        indexes = Indexes(engine, relay)
    else:
        indexes = Indexes(engine, relay)
        serve(engine, system + tokens(100))
        lose_batches(engine, relay)
    indexes.catch_up()
    assert not any(indexes.match(system).values())

    # These conversations fill the engine's cache nearly twice.
    turns = []
    for _ in range(12):
        prompt = system
        for _ in range(3):
            prompt = prompt + tokens(420)
            turns.append((indexes.match(prompt), serve(engine, prompt)))
            indexes.catch_up()

    at_single_node = [(matches["a single node"], cached) for matches, cached in turns]
    add_to_truth_table(record_property, engine, fault, at_single_node)
    assert all(max(matches.values()) <= cached for matches, cached in turns)
    cached = sum(cached for _, cached in turns)
    matched = sum((Counter(matches) for matches, _ in turns), Counter())
    record(f"the engine had cached {cached} tokens; matched: {dict(matched)}")
    assert all(matched[name] >= 0.95 * cached for name in turns[0][0])


def join_late(engine, node):
    overflow_replay_buffer(engine)
    engine.register(node)
    observer = Observer(engine, node)
    observer.catch_up()
    return observer


@pytest.mark.parametrize(
    "engine, identity",
    [
        pytest.param("vllm", {"cache_salt": "a"}, marks=VLLM.marks),
        pytest.param("vllm", {"model": ADAPTER}, marks=VLLM.marks),
        pytest.param("sglang", {"cache_salt": "a"}, marks=SGLANG.marks),
    ],
    indirect=["engine"],
    ids=["vllm-salt", "vllm-adapter", "sglang-salt"],
)
def test_a_prefix_is_recovered_with_its_salt_or_adapter(engine, identity, node):
    system = tokens(128)
    serve(engine, system + tokens(20), **identity)
    observer = join_late(engine, node)

    def check():
        return observer.check(*completion(system + tokens(20), **identity))

    assert check().predicted == 0
    until("the system prompt is recovered", lambda: check().predicted == len(system))
    assert observer.match(system)["matched_tokens"] == 0


@both_engines
def test_four_clients_at_once_are_matched_exactly(engine, node, record_property):
    """Their events share batches. The first request recovers the system prompt."""
    system = tokens(128)
    serve(engine, system + tokens(20))
    observer = join_late(engine, node)
    until(
        "the system prompt is recovered",
        lambda: observer.check(*completion(system + tokens(20))).predicted,
    )
    prompts = [system + tokens(900) for _ in range(12)]

    def talk(prompt):
        for end in range(300, len(prompt), 240):
            observer.send(*completion(prompt[:end], max_tokens=1 + prompt[end] % 8))

    with ThreadPoolExecutor(4) as clients:
        list(clients.map(talk, prompts))
    outcomes = [observer.check(*completion(prompt)) for prompt in reversed(prompts)]
    rows = [(outcome.predicted, outcome.cached) for outcome in outcomes]
    add_to_truth_table(record_property, engine, "four clients", rows)
    assert all(predicted == cached for predicted, cached in rows)
    assert len({cached for _, cached in rows}) > 1, "some prompts were evicted"


def assert_conversations_match(engine, system, match, catch_up, record):
    """Checks that `match` finds 95 % of the cached tokens of some conversations, and never too many."""
    turns = []
    for _ in range(6):
        prompt = system
        for _ in range(3):
            prompt = prompt + tokens(420)
            turns.append((match(prompt), serve(engine, prompt)))
            catch_up()
    assert all(matched <= cached for matched, cached in turns)
    matched, cached = map(sum, zip(*turns, strict=True))
    record(f"matched {matched} of {cached} cached tokens")
    assert matched >= 0.95 * cached > 0


def ask_as_sglangs_router(node, prompt):
    """Returns the matched tokens."""
    hashes = [
        str(int.from_bytes(digest[:8], signed=True)) for digest in sglang_hashes(prompt)
    ]
    protocol = "-import-path", ROOT / "proto/dialects", "-proto", "sglang.proto"
    call = node.address, "kv_indexer.v1.KVIndexer/MatchExternalKvPrefix"
    request = json.dumps({"hashes": hashes})
    done = processes.run(
        tools.SHELL / "bin/grpcurl", "-plaintext", *protocol, "-d", request, *call
    )
    return json.loads(done.stdout).get("bestPrefixBlocks", 0) * BLOCK_SIZE


@pytest.mark.needs(tools.SHELL)
@pytest.mark.parametrize("engine", [SGLANG], indirect=True)
def test_the_call_of_sglangs_router_recovers_the_system_prompt(engine, record):
    system = tokens(128)
    serve(engine, system + tokens(20))
    nodes = start_cluster("--compat-dialects", "sglang")
    join_late(engine, nodes[0])
    observer = Observer(engine, nodes[1])
    observer.catch_up()
    match = functools.partial(ask_as_sglangs_router, nodes[1])
    assert match(system) == 0

    assert_conversations_match(engine, system, match, observer.catch_up, record)
    assert nodes[1].metric("ingest_unplaced_streams") == 0
    assert observer.match(system)["matched_tokens"] == 0
    until(
        "queries by tokens recover it too",
        lambda: (
            observer.check(*completion(system + tokens(20))).predicted == len(system)
        ),
    )


@pytest.mark.needs(tools.VLLM, tools.MODEL_FILES)
def test_a_discovered_pod_is_recovered_with_its_hash_seed(record):
    """These are the settings of KServe's sample. The pod shows only the seed."""
    algorithm = "--prefix-caching-hash-algo", "sha256_cbor"
    engine = Vllm(
        *algorithm, env={"PYTHONHASHSEED": "42"}, events=REPLAY_BUFFER
    ).wait_until_ready()
    system = tokens(128)
    serve(engine, system + tokens(20))
    overflow_replay_buffer(engine)

    flags = [str(flag) for flag in engine.flags if flag not in algorithm]
    container = {
        "name": "vllm",
        "command": ["vllm", "serve", MODEL, *flags],
        "env": [{"name": "PYTHONHASHSEED", "value": "42"}],
    }
    pod = {
        "kind": "Pod",
        "metadata": {"name": "vllm-0", "labels": {"app": "vllm"}},
        "spec": {"containers": [container]},
        "status": {"podIP": engine.host},
    }
    discovery = '[discovery]\nsource = "kubernetes"\npod_selector = "app=vllm"'
    node = Node(config=discovery, env={"KUBECONFIG": Kubefake([pod]).kubeconfig})
    (worker,) = until("the pod is a worker", node.workers)
    engine.worker_id = worker["worker_id"]
    observer = Observer(engine, node)
    until(
        "the system prompt is recovered",
        lambda: observer.check(*completion(system + tokens(20))).predicted,
    )

    def match(prompt):
        return observer.match(prompt)["matched_tokens"]

    assert_conversations_match(engine, system, match, observer.catch_up, record)


class LongChats:
    """Sends new questions after a system prompt that is long enough for the router to query it by its hashes."""

    def __init__(self, engine, seed):
        self._engine = engine
        self._system = message("system", text(seed, 1600))
        self._questions = (text((seed, number), 30) for number in count())

    def _request(self):
        return chat(self._system, message("user", next(self._questions)))

    def ask(self, router):
        """Returns the reason of the router's estimate."""
        with web.send(router.address, *self._request(), EXPLAIN) as response:
            assert response.status == 200, response.read()
            json.load(response)
            return response.headers.get("x-kvindex-outcome-reason")

    def system_tokens(self):
        """Returns the whole blocks that all requests share."""
        one, other = (self._engine.token_ids(*self._request()) for _ in range(2))
        shared = next(at for at, token in enumerate(one) if token != other[at])
        return one[: (shared - BLOCK_SIZE) // BLOCK_SIZE * BLOCK_SIZE]


@on_vllm
@pytest.mark.parametrize("router_restarts", [True, False], ids=["with_router", "alone"])
def test_a_restarted_node_recovers_a_long_system_prompt_from_the_router(
    engine, node, router_restarts
):
    """A router that stays knows the prompt, and would query it only by its hashes."""

    def start_router():
        router = Router(node, *PATIENT)
        router.wait("indexed_endpoints", 1)
        return router

    chats = LongChats(engine, router_restarts)
    join_late(engine, node)
    router = start_router()
    until("the router queries by hashes", lambda: chats.ask(router) == "known_prefix")

    processes.kill(node.process)
    node.start()
    observer = join_late(engine, node)
    if router_restarts:
        processes.kill(router.process)
        router = start_router()

    def has_recovered():
        chats.ask(router)
        return node.metric("ingest_recovered_prefixes_total")

    # The test's own query by tokens comes last, because it would be sampled too.
    until("the node has recovered a prefix", has_recovered)
    observer.catch_up()
    system = chats.system_tokens()
    assert observer.match(system)["matched_tokens"] == len(system)
