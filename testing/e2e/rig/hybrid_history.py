"""The changes that only version 2 stores: parts, located blocks, reported caches, and SGLang's host tier as a set.

Each change is checked by a match, so a set of stored data cannot lack one unnoticed.
"""

import hashlib
import json
import pickle
from collections.abc import Iterator

from fuzzer import sampling
from fuzzer.engine_server import EngineServer
from rig.history import (
    BLOCK,
    FULL,
    History,
    Json,
    removed,
    small_blocks,
    stored,
    tokens,
)
from rig.node import Node
from rig.processes import until

# Privileged ports, at which no engine listens when a test opens the data.
VLLM_PORT = 3
SGLANG_PORT = 4
HOST_CHUNK = 2
# The block of a Mamba hybrid whose engine hashes every `BLOCK` tokens.
LARGE_BLOCK = 4 * BLOCK
WORKERS: dict[str, Json] = {
    "parts": {},
    "chunked": {},
    "located": {"engine_version": "0.36.0"},
    "host-set": {"engine": "sglang"},
    "host-chunks": {"address": f"127.0.0.1:{VLLM_PORT}"},
    "hidden-states": {"engine": "sglang", "address": f"127.0.0.1:{SGLANG_PORT}"},
}


def model_list(model: str, owner: str) -> str:
    return json.dumps({"data": [{"id": model, "owned_by": owner, "parent": None}]})


def start_engine_servers() -> list[EngineServer]:
    """Serves what the engines with an address report about their caches."""
    tier = f'vllm:kv_offload_config_info{{cpu_blocks_per_chunk="{HOST_CHUNK}"}} 1\n'
    vllm = {
        "/v1/models": model_list("host-chunks", "vllm"),
        "/version": json.dumps({"version": "0.36.0"}),
        "/metrics": tier,
    }
    info = {"version": "1.0.1", "page_size": BLOCK, "uses_mamba_radix_cache": True}
    sglang = {
        "/v1/models": model_list("hidden-states", "sglang"),
        "/server_info": json.dumps(info),
    }
    return [EngineServer(vllm, VLLM_PORT), EngineServer(sglang, SGLANG_PORT)]


def vllm_hashes(prompt: int) -> list[int]:
    """Returns the hashes that vLLM's default algorithm gives to a prompt's units of `BLOCK` tokens."""

    def digest(value: object) -> bytes:
        return hashlib.sha256(pickle.dumps(value, protocol=5)).digest()

    ids = tokens(prompt)
    parent = digest("vllm-none-hash")
    hashes = []
    for start in range(0, len(ids), BLOCK):
        parent = digest((parent, tuple(ids[start : start + BLOCK]), None))
        hashes.append(int.from_bytes(parent[-8:]))
    return hashes


def with_partial_block(prompt: int) -> Iterator[Json]:
    """Yields a Mamba hybrid's events for one large block, and for a partial block of two units behind it."""
    hashes = vllm_hashes(prompt)
    whole = stored(prompt, 0, LARGE_BLOCK, LARGE_BLOCK) | {"block_hashes": [hashes[3]]}
    partial = stored(prompt, 5 * BLOCK, 6 * BLOCK)
    partial |= {"block_hashes": [hashes[5]], "parent_block_hash": hashes[4]}
    for group in FULL, {"group_idx": 1, "kv_cache_spec_kind": "mamba"}:
        yield whole | group | {"extra_keys": [{"keys": []}]}
        yield partial | group


def batches(prompt: int) -> dict[str, list[Json]]:
    whole = stored(prompt, 0, 64)
    on_host = stored(prompt, 0, 64, medium="CPU")
    chunked = {"group_idx": 1, "kv_cache_spec_kind": "chunked_local_attention"}
    return {
        "parts": [*small_blocks(prompt, 0, 64), removed(prompt, 56) | {"group_idx": 1}],
        "chunked": [whole | FULL, whole | chunked],
        "located": list(with_partial_block(prompt)),
        "host-set": [on_host, on_host, removed(prompt, 64) | {"medium": "CPU"}],
        "host-chunks": [whole, on_host, removed(prompt, 64, 48, 32, 16)],
        "hidden-states": [whole],
    }


def query(model: str, prompt: int) -> Json:
    asked = {"model": model, "token_ids": tokens(prompt)}
    return {"prompt": asked, "top_k": 0, "consistency": "linearizable"}


def queries() -> Iterator[Json]:
    return (query(model, prompt) for model in WORKERS for prompt in (1, 2))


def match(node: Node, model: str, prompt: int) -> Json:
    (row,) = node.call("/v1/match", query(model, prompt))["workers"]
    return row


def register(node: Node, history: History) -> None:
    """Registers the workers, and waits until their engines' reports are in the log."""
    servers = start_engine_servers()
    for worker, fields in WORKERS.items():
        node.change("/v1/workers", {"worker_id": worker, "model": worker} | fields)
    # The node samples queries only once an engine has shown partial blocks.
    for worker, events in batches(9).items():
        node.change("/v1/publish", history.batch(worker, events))

    def has_reports() -> bool:
        has_chunk = "guessed_chunk" not in match(node, "host-chunks", 9)["doubts"]
        has_layers = "hidden_states" in match(node, "hidden-states", 9)["doubts"]
        listed = [each for each in node.workers() if each["worker_id"] in WORKERS]
        is_described = all(each["described"] for each in listed if each["address"])
        return has_chunk and has_layers and is_described

    until("the engines' reports are stored", has_reports)
    for server in servers:
        server.close()


def write_prompt(node: Node, history: History, prompt: int) -> None:
    sampling.send_until_sampled(node.address, lambda: match(node, "located", prompt))
    for worker, events in batches(prompt).items():
        node.change("/v1/publish", history.batch(worker, events))
    matched = {name: match(node, name, prompt)["matched_tokens"] for name in WORKERS}
    assert matched == {
        "parts": 48,
        "chunked": 64,
        "located": 96,
        "host-set": 48,
        "host-chunks": 64,
        "hidden-states": 64,
    }, matched


def further_batches(history: History) -> Iterator[Json]:
    """Yields batches whose effect depends on stored parts, positions and reports."""
    part = removed(2, 40) | {"group_idx": 1}
    yield history.batch("parts", [*small_blocks(1, 48, 64), part])
    state = {"type": "removed", "block_hashes": [vllm_hashes(2)[5]], "group_idx": 1}
    yield history.batch("located", [state])
    yield history.batch("host-set", [removed(1, 48) | {"medium": "CPU"}])
    yield history.batch("host-chunks", [removed(1, 64) | {"medium": "CPU"}])
