"""KV that moves between real vLLM servers: pulls, P/D pairs, and the replacement of engines.

An answer of these engines depends on all KV of its prompt. So a transfer is right if the answer equals that of an engine
that has computed the whole prompt itself.

The tests run NIXL, Mooncake and Envoy. They cover each connector's pair, a P/D rollout, and sources that hang, die or
have other weights.

One test drains and restarts each of three engines while six conversations go on, and repeats these conversations
without replacements. No request may fail, all answers must be equal, and the engines may compute at most 1.2 times the
prompt tokens. A run ends with the counts.
"""

import json
import os
import signal
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from rig import processes, tools, web
from rig.connectors import Mooncake, Nixl, PeerTier
from rig.discovery import DiscoveredFleet, engine_pod
from rig.engines import BLOCK_SIZE, CHAT, Vllm
from rig.gateway import EXPLAIN, PATIENT, Envoy, Picker, Router
from rig.node import Node
from rig.processes import until
from rig.requests import STREAMED, chat, completion, message, text
from rig.truth import Observer, cached_tokens, prompt_tokens

pytestmark = pytest.mark.needs(tools.VLLM, tools.MODEL_FILES, tools.NIXL)

# About 4,000 tokens. Before it has timed a pull, the scheduler expects one of this length to pay.
PREFIX_WORDS = 2900
# No such text has fewer.
PREFIX_TOKENS = 3500
# The scheduler rightly plans no pulls between engines that compute faster than they transfer.
TOKEN_SECONDS = 0.0002
ANSWER_TOKENS = 8
# Pulls need a commit as the revision. The answers of the engines depend on it.
COMMIT = "a" * 40
RETRAINED = "b" * 40
both_forms = pytest.mark.parametrize("form", [{}, STREAMED], ids=["whole", "streamed"])


def start_engine(connector, revision=COMMIT):
    sizes = "--max-model-len", 16_384, "--num-gpu-blocks-override", 8192
    env = {"VLLM_ALLOW_LONG_MAX_MODEL_LEN": 1}
    return Vllm(*sizes, "--revision", revision, connector=connector, env=env)


@pytest.fixture(scope="module")
def shared_peers():
    return [start_engine(PeerTier()) for _ in range(3)]


@pytest.fixture
def peers(shared_peers):
    """Three engines with peer tiers, without the faults of earlier tests."""
    for engine in shared_peers:
        if engine.process.poll() is not None:
            engine.start()
        os.killpg(engine.process.pid, signal.SIGCONT)
    return [ready(engine) for engine in shared_peers]


def ready(engine):
    engine.wait_until_ready().set_token_seconds(TOKEN_SECONDS)
    # The first call lists the installed packages. On a busy machine that takes longer than a node waits.
    engine.call("/server_info")
    return engine


def new_text(words):
    return text(uuid.uuid4(), words)


def question(prefix, words=20, **fields):
    """Returns the body of a new request that begins with this text."""
    messages = message("system", prefix), message("user", new_text(words))
    return chat(*messages, max_tokens=ANSWER_TOKENS, **fields)[1]


@dataclass
class Answer:
    text: str
    prompt_tokens: int
    cached_tokens: int
    # The kinds of the plan's steps. Empty for a plan of one step, and for a request straight to an engine.
    steps: list[str]


def ask(server, body):
    with web.send(server.address, CHAT, body, EXPLAIN) as response:
        content = response.read().decode()
    assert response.status == 200, content
    if body.get("stream"):
        assert content.endswith("data: [DONE]\n\n"), content
        events = [line for line in content.splitlines() if line.startswith("data: {")]
        chunks = [json.loads(event.removeprefix("data: ")) for event in events]
        parts = [choice["delta"] for chunk in chunks for choice in chunk["choices"]]
    else:
        parts = [choice["message"] for choice in json.loads(content)["choices"]]
    words = "".join(part.get("content") or "" for part in parts)
    assert len(words.split()) == ANSWER_TOKENS, content
    plan = response.headers.get("x-kvindex-plan", "")
    steps = [step.split()[0] for step in plan.split(",") if step]
    return Answer(words, prompt_tokens(content), cached_tokens(content), steps)


def alone(engine, body):
    """Returns the text that an engine answers without any cached KV. A salt does not change the answer."""
    answer = ask(engine, body | {"cache_salt": uuid.uuid4().hex})
    assert answer.cached_tokens == 0
    return answer.text


def until_risen(counter, before, tokens):
    """Waits until an engine's counter, which may follow its response, has risen by at least so many tokens."""
    until(
        f"{counter.__name__} has risen by {tokens}",
        lambda: counter() - before >= tokens,
    )


class Fleet:
    """A new node and a router. The node learns everything but `roles` from the engines."""

    def __init__(self, engines, roles=None):
        self.node = Node()
        for number, engine in enumerate(engines):
            flags = ["--role", roles[number]] if roles else []
            engine.register(self.node, flags=flags)
        for engine in engines:
            Observer(engine, self.node).catch_up()
        self.router = Router(self.node, *PATIENT)
        self.router.wait("indexed_endpoints", len(engines))

    def schedule(self):
        (model,) = self.node.call("/v1/schedule")["models"]
        return model

    def peer_status(self, engine):
        rows = self.schedule()["engines"]
        (row,) = (row for row in rows if row["worker_id"] == engine.worker_id)
        return row["peer"] or {}

    def connect(self, engines):
        """Waits until these engines can pull from each other."""

        def are_connected():
            # The node connects only the engines of a model that has requests.
            web.call(self.router.address, *completion([0], max_tokens=1))
            return all(
                status.get("is_source")
                and status["connected_peers"] >= len(engines) - 1
                for status in map(self.peer_status, engines)
            )

        until("the engines are connected", are_connected)

    def cache_prefix(self, engine):
        """Returns a new text that only this engine has, and that the index shows in its host tier."""
        prefix = new_text(PREFIX_WORDS)
        body = question(prefix)
        ask(engine, body)
        tokens = engine.token_ids(CHAT, body)

        def is_on_host():
            tiers = Observer(engine, self.node).match(tokens).get("tiers", [])
            blocks = {tier["tier"]: tier["blocks"] for tier in tiers}
            return blocks.get("host") == len(tokens) // BLOCK_SIZE

        until("the prefix is in the host tier", is_on_host)
        return prefix

    def drain(self, engine):
        available = self.router.metric("available_endpoints")
        self.node.command("drain", engine.worker_id)
        self.router.wait("available_endpoints", available - 1)

    def until_pulls(self, **outcomes):
        until(
            f"the pulls are {outcomes}",
            lambda: outcomes.items() <= self.schedule()["pulls"].items(),
        )


def connected_fleet(engines):
    fleet = Fleet(engines)
    fleet.connect(engines)
    return fleet


def test_one_wrong_block_changes_the_answer(peers):
    engine = peers[0]
    body = question(new_text(PREFIX_WORDS))
    right = ask(engine, body)
    from_cache = ask(engine, body)
    assert from_cache.text == right.text
    engine.erase_block(1000)
    wrong = ask(engine, body)
    assert wrong.cached_tokens == from_cache.cached_tokens > PREFIX_TOKENS
    assert wrong.text != right.text


# Pulls


def assert_pulled(front, body, source, puller):
    """Sends a request whose prefix only `source` has. Returns the answer."""
    pulled_before = puller.pulled_tokens()
    answer = ask(front, body)
    assert answer.steps[:1] == ["pull"]
    until_risen(puller.pulled_tokens, pulled_before, PREFIX_TOKENS)
    assert answer.text == alone(source, body)
    return answer


@both_forms
def test_a_drained_engine_hands_over_its_prefix(peers, form):
    source, puller, _ = peers
    fleet = connected_fleet([source, puller])
    body = question(fleet.cache_prefix(source), **form)
    fleet.drain(source)
    pulled_before = puller.pulled_tokens()
    answer = assert_pulled(fleet.router, body, source, puller)
    assert answer.steps == ["pull", "serve"]
    pulled = puller.pulled_tokens() - pulled_before
    fleet.until_pulls(pulled_tokens=pulled, failed=0, unknown=0)

    def pulled_in_hits():
        (model,) = fleet.node.call("/v1/hits")["models"]
        return (model["engines"] or {}).get("pulled_tokens")

    until("`hits` has the engine's count", lambda: pulled_in_hits() == pulled)


def test_a_turn_does_not_wait_behind_a_long_prompt(peers):
    source, puller, _ = peers
    fleet = connected_fleet([source, puller])
    body = question(fleet.cache_prefix(source))
    # Its beginning draws the long prompt to the source.
    long_prompt = question(fleet.cache_prefix(source), words=8000)
    expected = alone(source, body)
    pulled_before = puller.pulled_tokens()
    source.set_token_seconds(0.001)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(ask, fleet.router, long_prompt)
        until(
            "the long prompt is scheduled",
            lambda: any(row["backlog_tokens"] for row in fleet.schedule()["engines"]),
        )
        answer = ask(fleet.router, body)
        source.set_token_seconds(0)
    assert running.result().steps == []
    assert (answer.steps, answer.text) == (["pull", "serve"], expected)
    until_risen(puller.pulled_tokens, pulled_before, PREFIX_TOKENS)


@pytest.mark.needs(tools.ENVOY)
@both_forms
def test_a_pull_works_behind_envoy(peers, form):
    source, puller, _ = peers
    fleet = connected_fleet([source, puller])
    picker = Picker(fleet.node, "--plaintext", *PATIENT)
    envoy = Envoy([picker], [source, puller])
    picker.wait("indexed_endpoints", 2)
    body = question(fleet.cache_prefix(source), **form)
    fleet.drain(source)
    picker.wait("available_endpoints", 1)
    assert_pulled(envoy, body, source, puller)


def remote_kv_source(engine):
    source = {
        "kv_request_id": uuid.uuid4().hex,
        "remote_host": engine.host,
        "remote_port": engine.connector.port,
    }
    return {"kv_transfer_params": {"remote_kv_source": source}}


def test_engines_with_other_weights_do_not_pull_from_each_other(peers):
    source = peers[0]
    # vLLM itself refuses a peer with another model path, but not one with another revision.
    other = ready(start_engine(PeerTier(), RETRAINED))
    fleet = Fleet([source, other])

    # Shows what is at stake. It also opens the connection, so that a pull by the router would succeed.
    def forced_pull():
        body = question(fleet.cache_prefix(source))
        answer = ask(other, body | remote_kv_source(source))
        return answer.cached_tokens > PREFIX_TOKENS and (body, answer)

    body, answer = until("vLLM has pulled", forced_pull)
    assert answer.text != alone(other, body)

    cause = f'pulls are off between worker {source.worker_id} and worker {other.worker_id}: revision is "{COMMIT}" and "{RETRAINED}"'

    def doctor():
        """Returns the report without its line breaks."""
        return " ".join(fleet.node.command("doctor", check=False).stdout.split())

    until("doctor names the cause", lambda: cause in doctor())
    ask(fleet.router, question("Lets the node connect the peers."))
    body = question(fleet.cache_prefix(source))
    fleet.drain(source)
    answer = ask(fleet.router, body)
    assert (answer.steps, answer.text) == ([], alone(other, body))
    assert fleet.peer_status(other)["peers"] == 0


# P/D pairs


@pytest.fixture
def pair(request):
    """A prefill engine and a decode engine with the connector that is the parameter."""
    if request.param is PeerTier:
        return request.getfixturevalue("peers")[:2]
    roles = "kv_producer", "kv_consumer"
    engines = [start_engine(request.param(role)) for role in roles]
    return [ready(engine) for engine in engines]


def until_connectors_are_learnt(fleet, expected):
    def connectors():
        transfers = [worker["transfer"] or {} for worker in fleet.node.workers()]
        return [transfer.get("connectors") for transfer in transfers]

    until(
        f"all workers have the connector {expected}",
        lambda: all(learnt == [expected] for learnt in connectors()),
    )


@pytest.mark.parametrize(
    ("pair", "connector"),
    [
        pytest.param(Nixl, "nixl", id="nixl"),
        pytest.param(PeerTier, "offloading", id="offloading"),
        pytest.param(
            Mooncake, "mooncake", id="mooncake", marks=pytest.mark.needs(tools.MOONCAKE)
        ),
    ],
    indirect=["pair"],
)
def test_a_pair_answers_like_one_engine(pair, connector):
    prefill, decode = pair
    fleet = Fleet(pair, roles=["prefill", "decode"])
    until_connectors_are_learnt(fleet, connector)
    assert [worker["problems"] for worker in fleet.node.workers()] == [[], []]
    prefix = new_text(PREFIX_WORDS)
    # Two new prompts, and one whose first half both engines have.
    bodies = [
        question(prefix),
        question(new_text(PREFIX_WORDS), **STREAMED),
        question(prefix, words=PREFIX_WORDS),
    ]
    answers = []
    for body in bodies:
        received_before = decode.received_tokens()
        answers.append(ask(fleet.router, body))
        assert answers[-1].steps == ["prefill", "decode"]
        until_risen(decode.received_tokens, received_before, PREFIX_TOKENS)

    # Two of the connectors make the decode engine report all received tokens as cached.
    total = sum(answer.prompt_tokens for answer in answers)
    expected_rate = pytest.approx(answers[0].prompt_tokens / total, abs=0.03)

    def hit_rates():
        (model,) = fleet.node.call("/v1/hits")["models"]
        return model["hit_rate"], model["routed_hit_rate"]

    until(
        f"both hit rates are {expected_rate}",
        lambda: hit_rates() == (expected_rate, expected_rate),
    )
    for body, answer in zip(bodies, answers, strict=True):
        assert answer.text == alone(prefill, body)

    def choice_of(server, body):
        with web.send(server.address, CHAT, body, EXPLAIN) as response:
            content = response.read().decode()
        assert response.status == 200, content
        return json.loads(content)["choices"][0]

    # A prefill engine may give up its transfer if its one token is a stop token.
    body = question(new_text(PREFIX_WORDS), return_token_ids=True)
    first_token = choice_of(prefill, body)["token_ids"][0]
    stopped = choice_of(fleet.router, body | {"stop_token_ids": [first_token]})
    assert (stopped["finish_reason"], stopped["token_ids"]) == ("stop", [first_token])


def test_the_prefill_engine_of_a_pair_pulls(peers):
    source, prefill, decode = peers
    fleet = Fleet(peers, roles=["prefill", "prefill", "decode"])
    until_connectors_are_learnt(fleet, "offloading")
    fleet.connect([source, prefill])
    body = question(fleet.cache_prefix(source), words=PREFIX_WORDS)
    fleet.drain(source)
    received_before = decode.received_tokens()
    answer = assert_pulled(fleet.router, body, source, prefill)
    assert answer.steps == ["pull", "prefill", "decode"]
    until_risen(decode.received_tokens, received_before, 2 * PREFIX_TOKENS)


def test_a_rollout_pairs_no_engines_of_two_revisions(peers):
    old = {"prefill": peers[0], "decode": peers[1]}
    new = ready(start_engine(PeerTier(), RETRAINED))
    old_pods = [engine_pod(engine, role) for role, engine in old.items()]
    for first_role in "prefill", "decode":
        fleet = DiscoveredFleet([*old_pods, engine_pod(new, first_role)])
        assert "cannot form a pair" in fleet.problems(new)
        for _ in range(3):
            body = question(new_text(PREFIX_WORDS))
            answer = ask(fleet.router, body)
            served_by = old["decode"] if answer.steps else new
            assert answer.text == alone(served_by, body)

        # One engine of each revision is left, so the decode engine serves alone.
        fleet.drain(old[first_role])
        decode = (old | {first_role: new})["decode"]
        body = question(new_text(PREFIX_WORDS))
        answer = ask(fleet.router, body)
        assert (answer.steps, answer.text) == ([], alone(decode, body))
        assert "must compute prompts itself" in fleet.problems(decode)
        assert alone(new, body) != alone(old["decode"], body)


class ProductionVllm(Vllm):
    """Runs without the development mode, so it does not report its revision."""

    def launch(self, *arguments, env):
        super().launch(*arguments, env=env | {"VLLM_SERVER_DEV_MODE": 0})


@pytest.fixture(scope="module")
def rollout_engines():
    """An old and a new engine of each role."""
    sizes = "--max-model-len", 16_384, "--num-gpu-blocks-override", 8192
    env = {"VLLM_ALLOW_LONG_MAX_MODEL_LEN": 1}
    engines = {
        (age, role): ProductionVllm(
            *sizes, "--revision", revision, connector=Nixl(kv_role), env=env
        )
        for age, revision in [("old", COMMIT), ("new", RETRAINED)]
        for role, kv_role in [("prefill", "kv_producer"), ("decode", "kv_consumer")]
    }
    return {key: engine.wait_until_ready() for key, engine in engines.items()}


def hidden_revision_pod(engine, role, claim):
    """Returns a pod whose weights show only in its volume. The engine's revision stands for the files there."""
    pod = engine_pod(engine, role, claim)
    command = pod["spec"]["containers"][0]["command"]
    at = command.index("--revision")
    del command[at : at + 2]
    return pod


@pytest.mark.parametrize("order", [("prefill", "decode"), ("decode", "prefill")])
def test_a_rollout_of_other_files_gives_no_wrong_answer_and_fails_no_request(
    rollout_engines, order
):
    first, second = order
    steps = [
        [("old", first), ("old", second), ("new", first)],
        [("new", first), ("old", second)],
        [("new", first), ("old", second), ("new", second)],
        [("new", first), ("new", second)],
    ]
    for step in steps:
        fleet = DiscoveredFleet(
            [hidden_revision_pod(rollout_engines[key], key[1], key[0]) for key in step]
        )
        decoders = [rollout_engines[key] for key in step if key[1] == "decode"]
        plans = []
        for _ in range(3):
            body = question(new_text(PREFIX_WORDS))
            answer = ask(fleet.router, body)
            assert answer.text in [alone(engine, body) for engine in decoders], step
            plans += answer.steps
        has_pair = step != steps[1]
        assert ("prefill" in plans) == has_pair, step


def test_equal_weights_on_separate_volumes_form_a_pair_only_with_labels(peers):
    prefill, decode, _ = peers

    def start_fleet(label):
        return DiscoveredFleet(
            [
                engine_pod(prefill, "prefill", "one", label),
                engine_pod(decode, "decode", "other", label),
            ]
        )

    fleet = start_fleet(None)
    assert "different volumes" in fleet.problems(decode)
    assert ask(fleet.router, question(new_text(PREFIX_WORDS))).steps == []
    fleet = start_fleet("v1")
    body = question(new_text(PREFIX_WORDS))
    received_before = decode.received_tokens()
    answer = ask(fleet.router, body)
    assert (answer.steps, answer.text) == (["prefill", "decode"], alone(prefill, body))
    until_risen(decode.received_tokens, received_before, PREFIX_TOKENS)


# Replacing engines

CONVERSATIONS = 6
# About 200 tokens.
TURN_WORDS = 140
# One opens a conversation, and four go with the replacement of each of three engines.
TURNS = 1 + 3 * 4


class Conversations:
    """Conversations through a router. Those of two instances have equal texts, but share no KV."""

    def __init__(self, router):
        self.router = router
        self.salt = uuid.uuid4().hex
        self.histories = [
            [message("system", text(number, PREFIX_WORDS))]
            for number in range(CONVERSATIONS)
        ]

    def take_turn(self, meanwhile=lambda: None):
        """Sends the next turn of all conversations at once, and calls `meanwhile` while they run."""
        with ThreadPoolExecutor(CONVERSATIONS) as pool:
            turns = [pool.submit(self.send, history) for history in self.histories]
            meanwhile()
        for turn in turns:
            turn.result()

    def send(self, history):
        history.append(message("user", text(len(history), TURN_WORDS)))
        fields = {"max_tokens": ANSWER_TOKENS, "cache_salt": self.salt, **STREAMED}
        answer = ask(self.router, chat(*history, **fields)[1])
        history.append(message("assistant", answer.text))


def replace(engine, fleet, conversations):
    """Drains and restarts an engine during four turns. Returns what its old process has computed and pulled."""
    conversations.take_turn(meanwhile=lambda: fleet.drain(engine))
    conversations.take_turn()
    counts = engine.computed_tokens(), engine.pulled_tokens()
    conversations.take_turn(meanwhile=lambda: processes.kill(engine.process))
    engine.start()
    ready(engine)
    conversations.take_turn(
        meanwhile=lambda: fleet.node.command("undrain", engine.worker_id)
    )
    return counts


def test_replacing_every_engine_computes_almost_nothing_again(peers, record):
    fleet = connected_fleet(peers)

    def total(counter):
        return sum(map(counter, peers))

    undisturbed = Conversations(fleet.router)
    computed_before = total(Vllm.computed_tokens)
    for _ in range(TURNS):
        undisturbed.take_turn()
    baseline = total(Vllm.computed_tokens) - computed_before

    disturbed = Conversations(fleet.router)
    computed = -total(Vllm.computed_tokens)
    pulled = -total(Vllm.pulled_tokens)
    disturbed.take_turn()
    for engine in peers:
        old_computed, old_pulled = replace(engine, fleet, disturbed)
        computed += old_computed
        pulled += old_pulled
        fleet.router.wait("available_endpoints", len(peers))
        fleet.connect(peers)
    computed += total(Vllm.computed_tokens)
    pulled += total(Vllm.pulled_tokens)

    record(
        f"computed {computed:.0f} prompt tokens, {computed / baseline:.2f} times the {baseline:.0f} without replacements; pulled {pulled:.0f}"
    )
    assert disturbed.histories == undisturbed.histories
    assert computed <= 1.2 * baseline
    assert computed + pulled > 1.5 * baseline, "without pulls, the bound must fail"


# Sources that fail. The last test leaves an engine dead, which an earlier place would have to start again.


@pytest.mark.parametrize("fault", ["frozen", "killed"])
def test_a_failed_source_fails_no_request_and_is_not_named_again(peers, fault):
    source, puller, _ = peers
    fleet = connected_fleet([source, puller])
    first, second = (question(fleet.cache_prefix(source)) for _ in range(2))
    fleet.drain(source)
    # Its HTTP server still answers, so the node has no reason to avoid it.
    source.signal_core(signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(ask, fleet.router, first)
        if fault == "killed":
            until("the pull is planned", lambda: has_planned_a_pull(fleet))
            processes.kill(source.process)
    answer = running.result()
    assert answer.steps == ["pull", "serve"]
    assert answer.cached_tokens < PREFIX_TOKENS
    fleet.until_pulls(done=0, failed=1)
    if fault == "frozen":
        source.signal_core(signal.SIGCONT)
        until("the source is well", lambda: fleet.peer_status(source)["is_source"])
        assert fleet.peer_status(source)["cooldown_ms"]
    later = ask(fleet.router, second)
    assert later.steps == []
    assert (answer.text, later.text) == (alone(puller, first), alone(puller, second))


def has_planned_a_pull(fleet):
    decisions = fleet.schedule()["decisions"]
    return any(decision["reason"] == "pull" for decision in decisions)
