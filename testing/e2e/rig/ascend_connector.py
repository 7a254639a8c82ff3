"""Runs the sending code of vllm-ascend's store connector, unchanged, without an NPU.

    python -P ascend_connector.py FOLDER RELEASE < requests.json

A request has `tokens` and the `hashes` of its blocks, in hex. For each one, the output has the `events` that the
connector announces and the `keys` that it writes. Placeholders stand for torch, vLLM and the addresses of NPU memory.
"""

import importlib
import json
import logging
import sys
import threading
import types
from pathlib import Path
from unittest.mock import MagicMock

BLOCK_SIZE = 128
MODEL = "Qwen3-8B"
PACKAGE = "vllm_ascend.distributed.kv_transfer.kv_pool.ascend_store"

PLACEHOLDERS = {
    "torch": {},
    "vllm": {},
    "vllm.config": {},
    "vllm.distributed.kv_events": {
        "BlockStored": lambda **fields: {"type": "BlockStored", **fields}
    },
    "vllm.distributed.kv_transfer.kv_connector.v1.base": {
        "KVConnectorMetadata": object,
        "KVConnectorWorkerMetadata": object,
    },
    "vllm.logger": {"logger": logging.getLogger()},
    "vllm.platforms": {},
    "vllm.platforms.interface": {},
    "vllm.utils.math_utils": {"cdiv": lambda a, b: -(-a // b)},
    "vllm.v1.core.kv_cache_utils": {
        "BlockHash": bytes,
        "BlockHashList": list,
        "maybe_convert_block_hash": lambda digest: int.from_bytes(digest[-8:]),
    },
    "vllm.v1.core.sched.output": {},
    "vllm.v1.kv_cache_interface": {},
    "vllm_ascend.core.kv_cache_compat": {},
    "vllm_ascend.core.kv_cache_interface": {},
    "vllm_ascend.memcache_comm_fence": {},
}


def prepare_imports(folder):
    """Bypasses the packages' `__init__` files, which need an NPU."""
    parts = f"{PACKAGE}.backend".split(".")
    for end in range(1, len(parts) + 1):
        package = types.ModuleType(".".join(parts[:end]))
        package.__path__ = [str(Path(folder, *parts[:end]))]
        sys.modules[package.__name__] = package
    for name, members in PLACEHOLDERS.items():
        sys.modules[name] = MagicMock(**members)


def module(name):
    return importlib.import_module(f"{PACKAGE}.{name}")


class Store:
    """The backend, which keeps only keys."""

    def __init__(self):
        self.keys = []

    def exists(self, keys):
        return [int(key in self.keys) for key in keys]

    def put(self, keys, *_, **__):
        self.keys += keys


def token_database(release):
    if release == "0.35":
        names = module("pool_keys").KeyMetadata(MODEL, 0, 0, 0)
        return module("token_database").ChunkedTokenDatabase(
            [names], [BLOCK_SIZE], None
        )
    data = module("config_data")
    names = data.KeyMetadata(MODEL, 0, 0, 0, 0)
    if release == "0.23":
        return data.ChunkedTokenDatabase([names], [BLOCK_SIZE], None)
    return data.ChunkedTokenDatabase(names, BLOCK_SIZE, None)


def save_all(release, requests):
    store = Store()
    database = token_database(release)
    database.prepare_value = lambda *_, **__: ([1], [1], 0)
    database.group_block_len = {0: [1]}
    sender = module("kv_transfer").KVCacheStoreSendingThread(
        store,
        database,
        BLOCK_SIZE,
        tp_rank=0,
        dcp_size=1,
        put_step=1,
        kv_role="kv_both",
        ready_event=threading.Event(),
        enable_kv_event=True,
    )
    metadata = module("metadata" if release == "0.35" else "config_data")
    for number, request in enumerate(requests):
        hashes = [bytes.fromhex(digest) for digest in request["hashes"]]
        job = metadata.ReqMeta(
            str(number),
            len(hashes) * BLOCK_SIZE,
            block_ids=list(range(1, len(hashes) + 1)),
            block_hashes=hashes,
            token_ids=request["tokens"],
            original_block_size=BLOCK_SIZE,
            can_save=True,
        )
        known_keys = len(store.keys)
        sender.add_stored_request(job if release == "0.35" else job.req_id)
        sender.add_request(job)
        sender._handle_request(sender.request_queue.get())
        yield {"events": sender.get_kv_events(), "keys": store.keys[known_keys:]}


if __name__ == "__main__":
    folder, release = sys.argv[1:]
    prepare_imports(folder)
    json.dump(list(save_all(release, json.load(sys.stdin))), sys.stdout)
