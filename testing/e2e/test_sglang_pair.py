"""The router with a real P/D pair of SGLang. Mooncake moves the KV over TCP.

The weights are random, but equal in all engines, so a pair must answer like one engine alone.

That is checked in each API, for batches, and with the weights on separate volumes.
"""

import json
from types import SimpleNamespace

import pytest

from rig import processes, tools, web
from rig.discovery import DiscoveredFleet, engine_pod
from rig.engines import (
    CHAT,
    COMPLETIONS,
    MESSAGES,
    MODEL,
    RESPONSES,
    SGLANG_GENERATE,
    Sglang,
    SglangHalf,
)
from rig.gateway import PATIENT, Router
from rig.node import Node
from rig.requests import message, text

pytestmark = pytest.mark.needs(tools.SGLANG, tools.MOONCAKE, tools.MODEL_FILES)

GREEDY = {"model": MODEL, "temperature": 0}
ANSWER_TOKENS = 6


@pytest.fixture(scope="module")
def pair(module_scope):
    with processes.within(module_scope):
        engines = SglangHalf("prefill"), SglangHalf("decode"), Sglang()
        prefill, decode, alone = (engine.wait_until_ready() for engine in engines)
        node = Node()
        # Without flags: the engines tell their roles and the bootstrap port.
        prefill.register(node)
        decode.register(node)
        router = Router(node, *PATIENT)
        router.wait("indexed_endpoints", 2)
    return SimpleNamespace(prefill=prefill, decode=decode, alone=alone, router=router)


def chat(seed):
    messages = [message("user", text(seed, 100))]
    return GREEDY | {"messages": messages, "max_tokens": ANSWER_TOKENS}


def completions(*seeds):
    prompts = [text(seed, 100) for seed in seeds]
    return GREEDY | {"prompt": prompts, "max_tokens": ANSWER_TOKENS}


def generate(*seeds):
    sampling = {"temperature": 0, "max_new_tokens": ANSWER_TOKENS}
    return {"text": [text(seed, 100) for seed in seeds], "sampling_params": sampling}


# For each case: the path, the request, and how to find the generated text in a response.
CASES = {
    "chat": (CHAT, chat(1), lambda body: body["choices"][0]["message"]["content"]),
    "messages": (MESSAGES, chat(2), lambda body: body["content"][0]["text"]),
    "responses": (
        RESPONSES,
        GREEDY | {"input": text(3, 100), "max_output_tokens": ANSWER_TOKENS},
        lambda body: body["output"][-1]["content"][0]["text"],
    ),
    "completions": (
        COMPLETIONS,
        completions(4, 5, 6),
        lambda body: [choice["text"] for choice in body["choices"]],
    ),
    "generate": (
        SGLANG_GENERATE,
        generate(7, 8),
        lambda body: [answer["text"] for answer in body],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_pair_answers_like_one_engine(pair, case):
    path, request, generated = CASES[case]
    response = web.send(pair.router.address, path, request)
    body = json.load(response)
    assert response.status == 200, body
    plan = f"prefill {pair.prefill.address}, decode {pair.decode.address}"
    assert response.headers["x-kvindex-plan"] == plan
    assert generated(body) == generated(pair.alone.call(path, request))


def test_equal_weights_on_separate_volumes_form_a_pair_only_with_labels(pair):
    def start_fleet(label):
        return DiscoveredFleet(
            [
                engine_pod(pair.prefill, "prefill", "one", label),
                engine_pod(pair.decode, "decode", "other", label),
            ]
        )

    path, _, generated = CASES["chat"]
    request = chat(16)
    refused = web.send(start_fleet(None).router.address, path, request)
    assert refused.status == 503 and b"kvindex.io/weights" in refused.read()
    response = web.send(start_fleet("v1").router.address, path, request)
    body = json.load(response)
    assert response.status == 200, body
    plan = f"prefill {pair.prefill.address}, decode {pair.decode.address}"
    assert response.headers["x-kvindex-plan"] == plan
    assert generated(body) == generated(pair.alone.call(path, request))


def test_a_streamed_batch_is_complete(pair):
    request = completions(9, 10)
    stream = web.send(pair.router.address, COMPLETIONS, request | {"stream": True})
    texts = ["", ""]
    for line in stream:
        if line.startswith(b"data: {"):
            for choice in json.loads(line.removeprefix(b"data: "))["choices"]:
                texts[choice["index"]] += choice["text"]
    expected = pair.alone.call(COMPLETIONS, request)["choices"]
    assert texts == [choice["text"] for choice in expected]


def test_the_hit_is_that_of_the_prefill_engine(pair):
    series = f'usage_cached_tokens_total{{model="{MODEL}"}}'
    web.call(pair.router.address, CHAT, chat(11))
    pair.router.wait("running_requests", 0)
    counted = pair.router.metric(series)
    cached, _ = pair.prefill.counted_tokens()
    web.call(pair.router.address, CHAT, chat(11))
    hit = pair.prefill.counted_tokens()[0] - cached
    assert hit > 0
    pair.router.wait(series, counted + hit)


def test_several_choices_get_the_error_of_sglang(pair):
    response = web.send(pair.router.address, CHAT, chat(12) | {"n": 2})
    assert response.status == 400
    assert b"n > 1" in response.read()


def test_the_prompts_log_probabilities_are_complete_or_refused(pair):
    request = generate(13, 14) | {"return_logprob": True, "logprob_start_len": 0}

    def scored_tokens(answers):
        infos = [answer["meta_info"] for answer in answers]
        return [
            [token for _, token, _ in info[part]]
            for info in infos
            for part in ("input_token_logprobs", "output_token_logprobs")
        ]

    answers = json.loads(web.call(pair.router.address, SGLANG_GENERATE, request))
    expected = pair.alone.call(SGLANG_GENERATE, request)
    assert scored_tokens(answers) == scored_tokens(expected)
    for path, unmerged in [
        (SGLANG_GENERATE, request | {"stream": True}),
        (COMPLETIONS, completions(15) | {"echo": True, "logprobs": 1}),
    ]:
        response = web.send(pair.router.address, path, unmerged)
        assert response.status == 400
        assert b"log probabilities" in response.read()
