"""The events and pool keys of vllm-ascend's own store connector. The device's events are written here.

Runs the connector of vllm-ascend 0.18, 0.23 and 0.35, and Mooncake. Its events must misplace no device block after a
late join, and its pool keys must be found.
"""

import json
import random
import subprocess
import sys
from pathlib import Path

import pytest

from rig import tools
from rig.ascend_connector import BLOCK_SIZE, MODEL
from rig.node import Node
from rig.pool import Master, StoreClient, node_with_pools, pool_config, vllm_hashes
from rig.processes import until
from rig.publisher import Publisher

pytestmark = pytest.mark.parametrize(
    "release",
    [
        pytest.param(release, marks=pytest.mark.needs(tool, tools.NUMPY))
        for release, tool in tools.VLLM_ASCEND.items()
    ],
)

HOST = "127.0.0.2"
SEED = "0"
dice = random.Random(1)


def blocks(count):
    return dice.choices(range(150_000), k=count * BLOCK_SIZE)


def save(release, prompts, **hashing):
    """Returns the connector's events and keys for each prompt."""
    requests = [
        {"tokens": tokens, "hashes": list(vllm_hashes(tokens, BLOCK_SIZE, **hashing))}
        for tokens in prompts
    ]
    script = Path(__file__).with_name("rig") / "ascend_connector.py"
    output = subprocess.check_output(
        [sys.executable, "-BP", script, tools.VLLM_ASCEND[release].folder, release],
        input=json.dumps(requests),
        text=True,
        env={"PYTHONPATH": str(tools.NUMPY.folder)},
    )
    return json.loads(output)


def hit_ratios(node, tokens):
    """Makes the call of InferNex's router."""
    body = {"token_ids": tokens, "block_size": BLOCK_SIZE}
    answer = node.call("/kv-cache/hit-rate", {"server_ip": [HOST], "body": body})
    return answer["server_score_list"][0]


def stored_on_device(tokens, new_blocks):
    """Returns the event for the last blocks of a prompt."""
    hashes = [int(digest[-16:], 16) for digest in vllm_hashes(tokens, BLOCK_SIZE, SEED)]
    parent = hashes[-new_blocks - 1]
    new_tokens = tokens[-new_blocks * BLOCK_SIZE :]
    return [
        "BlockStored",
        hashes[-new_blocks:],
        parent,
        new_tokens,
        BLOCK_SIZE,
        None,
        "GPU",
    ]


def test_a_running_conversation_is_recovered_beside_the_connectors_events(release):
    """In 0.18, the first block that the store lacks is announced without its parent."""
    first_turn = blocks(8)
    later_part = blocks(4)
    second_turn = first_turn + later_part
    _, saved = save(release, [first_turn, second_turn], seed=SEED)
    assert len(saved["events"]) == 4
    assert (saved["events"][0]["parent_block_hash"] is None) == (release == "0.18")

    node = Node("--compat-dialects", "infernex")
    with Publisher(1) as publisher:

        def publish(*events):
            for event in events:
                publisher.send(0, event)

        def applied_seq():
            return node.workers()[0]["streams"][0]["trust"].get("applied_seq")

        def is_subscribed():
            publish(["BlockRemoved", [1], "GPU"])
            return applied_seq()

        def is_recovered():
            ratio = hit_ratios(node, second_turn)["l1_hit_ratio"]
            publish(stored_on_device(second_turn + blocks(1), 1))
            return ratio == 1

        # The node misses this batch.
        publish(stored_on_device(first_turn, 4))
        worker = {
            "worker_id": "engine",
            "model": MODEL,
            "address": f"{HOST}:8000",
            "engine_version": f"{release}.0",
            "endpoint": publisher.endpoint(0),
            "hash_profile": {"algorithm": "sha256", "hash_seed": SEED},
        }
        node.change("/v1/workers", worker)
        until("the node receives events", is_subscribed)
        publish(stored_on_device(second_turn, 4), *saved["events"])
        until("the turn is applied", lambda: applied_seq() == publisher.batches - 1)
        assert hit_ratios(node, later_part)["l1_hit_ratio"] == 0
        until("the conversation is recovered", is_recovered)
    assert node.match(MODEL, later_part)[0]["matched_tokens"] == 0


@pytest.mark.needs(tools.MOONCAKE)
def test_the_connectors_keys_are_found_in_the_pool(release):
    tokens = blocks(8)
    (saved,) = save(release, [tokens[: 6 * BLOCK_SIZE]])
    master = Master()
    client = StoreClient(master, "127.0.0.1")
    client.store([saved["keys"]])
    keys = f'form = "vllm-ascend", model = "{MODEL}"'
    config = pool_config(master, MODEL, keys, block_size=BLOCK_SIZE)
    node = node_with_pools(config, "--compat-dialects", "infernex")
    node.add_worker("engine", MODEL, blocks(1), BLOCK_SIZE, address=f"{HOST}:8000")
    assert hit_ratios(node, tokens)["l3_hit_ratio"] == 6 / 8
