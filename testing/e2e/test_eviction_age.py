"""The age at eviction that a node reports, against the hits of real vLLM servers under steady traffic.

A pause of half the reported age hits, and one of twice that age misses.
"""

import json
import random
import time

import pytest

from rig import tools, web
from rig.background import repeating
from rig.engines import BLOCK_SIZE, Vllm
from rig.node import Node
from rig.processes import until
from rig.requests import completion
from rig.truth import cached_tokens

pytestmark = pytest.mark.needs(tools.VLLM, tools.MODEL_FILES)

CACHED = 8 * BLOCK_SIZE
HOST_TIER = {
    "kv_connector": "OffloadingConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {
        "cpu_bytes_to_use": 16 << 20,
        "self_describing_kv_events": True,
    },
}
CACHES = {
    "small": ("device", "--num-gpu-blocks-override", 256),
    "large": ("device", "--num-gpu-blocks-override", 768),
    "host": (
        "host",
        *("--num-gpu-blocks-override", 160),
        *("--kv-transfer-config", json.dumps(HOST_TIER)),
    ),
}

dice = random.Random(1)


def new_prompt():
    return dice.choices(range(1000, 40_000), k=CACHED + 1)


@pytest.mark.parametrize("cache", CACHES)
def test_half_of_the_age_hits_and_twice_the_age_misses(cache):
    tier, *flags = CACHES[cache]
    engine = Vllm(*flags).wait_until_ready()
    node = Node()
    engine.register(node)

    def send(prompt):
        return cached_tokens(web.call(engine.address, *completion(prompt)))

    def reported():
        (stream,) = node.workers()[0]["streams"]
        return next((found for found in stream["caches"] if found["tier"] == tier), {})

    # The first requests of an engine are slow.
    for _ in range(3):
        send(new_prompt())
    with repeating(lambda: send(new_prompt()), pause=0.1):
        first_ms = until("an age", lambda: reported().get("eviction_age_ms"), 300)
        time.sleep(first_ms / 1000)
        age = reported()["eviction_age_ms"] / 1000
        short_pause, long_pause = new_prompt(), new_prompt()
        send(short_pause)
        send(long_pause)
        time.sleep(age / 2)
        assert send(short_pause) == CACHED, age
        time.sleep(1.5 * age)
        assert send(long_pause) == 0, age
        print(f"{cache}: age {age:.1f} s, {reported()}")

    held = reported()
    assert 0.9 * held["capacity_tokens"] < held["tokens"] <= held["capacity_tokens"]
    assert f"on the {tier} tier" in " ".join(node.command("hits").stdout.split())
