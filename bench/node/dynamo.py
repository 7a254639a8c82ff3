"""What the comparisons with Dynamo's standalone indexer share: that server, and vLLM's events for both sides."""

import json
import sys
import time

import msgpack

from rig import processes, tools, web
from rig.processes import ports, until
from rig.publisher import BLOCK_SIZE

# This package has the indexer, and is released before `ai-dynamo`, whose `dynamo.indexer` only calls it.
DYNAMO = tools.Tool("dynamo-runtime", wheels=("ai-dynamo-runtime==1.8.0",))
RUN_INDEXER = "import sys, dynamo.llm; dynamo.llm.run_kv_indexer(sys.argv[1:])"
MODEL = "m"
VLLM_VERSION = "0.35.0"


def stored(hashes, parent, tokens):
    return {
        "type": "BlockStored",
        "block_hashes": hashes,
        "parent_block_hash": parent,
        "token_ids": tokens,
        "block_size": BLOCK_SIZE,
        "lora_id": None,
        "medium": "GPU",
        "lora_name": None,
        "extra_keys": len(hashes) * [None],
        "group_idx": 0,
        "kv_cache_spec_kind": "full_attention",
    }


def batch(events):
    """Returns the payload of a message. Dynamo needs its third field, the rank."""
    return msgpack.packb([time.time(), events, 0])


class DynamoIndexer:
    """Dynamo's standalone indexer, with its default number of threads."""

    def __init__(self, publisher):
        port = next(ports)
        self.address = f"127.0.0.1:{port}"
        command = sys.executable, "-c", RUN_INDEXER, "--port", port
        env = {"PYTHONPATH": DYNAMO.folder}
        self.process = processes.start("dynamo", *command, env=env)
        until("Dynamo serves", self._is_healthy, process=self.process)
        for engine in range(publisher.engines):
            worker = {"instance_id": engine + 1, "endpoint": publisher.endpoint(engine)}
            worker |= {"model_name": MODEL, "block_size": BLOCK_SIZE, "dp_rank": 0}
            assert web.send(self.address, "/register", worker).status < 300

    def _is_healthy(self):
        return web.send(self.address, "/health").status == 200


def matched_tokens(server, tokens):
    """Returns the longest match of a call to Dynamo's `/query`."""
    query = {"token_ids": tokens, "model_name": MODEL}
    answer = json.loads(web.call(server.address, "/query", query))
    matches = answer["instances"].values()
    return max((match["longest_matched"] for match in matches), default=0)


def register_engines(node, publisher):
    for engine in range(publisher.engines):
        worker = {
            "worker_id": f"engine-{engine}",
            "endpoint": publisher.endpoint(engine),
            "model": MODEL,
            "engine_version": VLLM_VERSION,
        }
        node.change("/v1/workers", worker)
