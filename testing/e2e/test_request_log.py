"""`explain --prompts` and `hits` against a real vLLM, with one faulty application among four."""

import json
import random

import pytest

from rig import tools
from rig.engines import MODEL, Vllm
from rig.node import Node
from rig.processes import until

pytestmark = pytest.mark.needs(tools.VLLM, tools.MODEL_FILES)

WORDS = "red green blue north south river stone cloud table chair seven nine open close".split()
dice = random.Random(1)


def text(words):
    return " ".join(dice.choices(WORDS, k=words))


def message(role, content):
    return {"role": role, "content": content}


@pytest.fixture(scope="module")
def engine(module_scope):
    return Vllm("--max-model-len", 4096, "--enable-scale-out").wait_until_ready()


@pytest.fixture
def node(engine):
    node = Node(engine.address)
    until("the node follows the engine", node.workers)
    return node


def explain(node, log):
    lines = "\n".join(map(json.dumps, log))
    report = json.loads(
        node.command("explain", "--prompts", "-", "-o", "json", input=lines).stdout
    )
    assert report["skipped"]["lines"] == 0, report
    return report


def chats(has_timestamp):
    """Yields four turns for each of two users of four applications."""
    systems = [text(300) for _ in range(4)]
    histories = [[] for _ in range(8)]
    for number in range(32):
        system = systems[number % 4]
        if has_timestamp and number % 4 == 0:
            system = f"It is 09:{number:02}. {system}"
        history = histories[number % 8]
        history.append(message("user", text(60)))
        yield {
            "model": MODEL,
            "max_tokens": 1,
            "messages": [message("system", system), *history],
        }
        history.append(message("assistant", text(20)))


@pytest.mark.parametrize("has_timestamp", [False, True])
def test_the_prediction_equals_the_engines_reuse(engine, node, has_timestamp, record):
    log = list(chats(has_timestamp))
    report = explain(node, log)
    titles = [cause["title"] for cause in report["causes"]]
    assert titles == ["The system prompt changed"] * has_timestamp

    cached = 0
    for request in log:
        prompt = node.call("/v1/tokenize", {"request": request})["prompt"]
        node.match(MODEL, prompt["token_ids"])
        usage = engine.call("/v1/chat/completions", request)["usage"]
        cached += (usage["prompt_tokens_details"] or {}).get("cached_tokens", 0)
    record(
        f"predicted {report['reusable_tokens']} of {report['tokens']}; reused {cached}"
    )
    assert abs(report["reusable_tokens"] - cached) <= 0.03 * report["tokens"]
    hits = " ".join(node.command("hits").stdout.split())
    assert ("explain --prompts" in hits) == has_timestamp, hits


@pytest.mark.parametrize(
    "field, others",
    [
        ("prompt", {}),
        ("system", {"messages": [message("user", "Hi")], "max_tokens": 1}),
        ("instructions", {"input": "Hi"}),
    ],
    ids=["completions", "messages", "responses"],
)
def test_the_field_is_named_in_each_api(node, field, others):
    rules = text(300)
    log = [
        {"model": MODEL, field: f"It is 09:0{minute}. {rules}", **others}
        for minute in range(4)
    ]
    assert [cause["field"] for cause in explain(node, log)["causes"]] == [field]
