"""`kvindex bench` on two vLLM servers that compute a real model, and the arena's paired runs in their smoke mode.

Asserts on tokens, because times depend on the machine.

The model is SmolLM2-135M-Instruct, and the arena also runs HAProxy. In `kvindex bench`, the engines must compute fewer
tokens with kvindex than with round robin. The fast tokenizer must give the same ids.
"""

import json

import pytest
from test_arena import paired, routers, write_trace

from rig import KVINDEX, processes, tools
from rig.engines import CHAT, FASTOKENS_ENV, MODEL, VllmWithModel
from rig.requests import message, text

pytestmark = pytest.mark.needs(tools.VLLM, tools.MODEL_WEIGHTS, tools.FASTOKENS)


@pytest.fixture(scope="module")
def engines(module_scope):
    with processes.within(module_scope):
        started = VllmWithModel(), VllmWithModel(env=FASTOKENS_ENV)
        return [engine.wait_until_ready() for engine in started]


# This test comes first, so that its four engines end before the module's engines start.
@pytest.mark.needs(tools.MODEL_FILES, routers.HAPROXY)
def test_the_arena_s_paired_runs(folder, own_network, capsys):
    trace = write_trace(folder / "trace.jsonl.gz")
    paired.main(["--smoke", "--trace", str(trace), "--also", "example"])
    results = json.loads(capsys.readouterr().out)
    assert results["conditions"]["runs"] == 5
    for load in "tight", "long":
        assert results["tables"][f"{load}: ratios"]
        for row in results["tables"][f"{load}: routers"]:
            assert row["hit rate, %"] > 0
            assert row["router CPU per request, ms"] > 0


def test_model_answers_from_its_cached_kv(engines):
    question = "My cat is called Momo, and she sleeps all day. What is my cat called?"
    chat = {"model": MODEL, "messages": [message("user", question)], "max_tokens": 10}
    cold, cached = (engines[0].call(CHAT, chat) for _ in range(2))
    assert "Momo" in cold["choices"][0]["message"]["content"]
    assert cached["usage"]["prompt_tokens_details"]["cached_tokens"] >= 32
    assert cached["choices"] == cold["choices"]


def test_fast_tokenizer_gives_the_same_ids(engines):
    prompt = f"{text(1, 500)} def f(x):\n\treturn x ** 2  # größer, 大きい 🙂"
    chat = {"model": MODEL, "messages": [message("user", prompt)]}
    usual, fast = (engine.token_ids(CHAT, chat) for engine in engines)
    assert fast == usual
    assert "fastokens" in engines[1].process.log.read_text()


def test_kvindex_computes_fewer_tokens_than_round_robin(engines):
    def computed_tokens():
        return sum(engine.computed_tokens() for engine in engines)

    before = computed_tokens()
    addresses = [engine.address for engine in engines]
    finished = processes.run(
        KVINDEX, "bench", *addresses, "--duration", "30s", "--json", timeout=900
    )
    round_robin, kvindex = json.loads(finished.stdout)["routings"]

    def computed(routing):
        return routing["prompt_tokens"] - routing["cached_tokens"]

    assert kvindex["prompt_tokens"] == round_robin["prompt_tokens"]
    assert computed(kvindex) < 0.8 * computed(round_robin)
    # The engines have also computed the probes of their speed.
    probes = computed_tokens() - before - computed(kvindex) - computed(round_robin)
    assert 0 < probes < 1500 * len(engines)
