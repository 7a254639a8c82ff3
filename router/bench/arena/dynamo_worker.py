"""Makes a running vLLM server a worker of Dynamo. `routers.py` starts one for each engine.

Dynamo's own worker runs vLLM in its process. This one calls the server that all other routers use, so that the engines
are the same. It only passes token ids on: Dynamo's frontend tokenizes and routes, and its publisher reads the KV events.
"""

import argparse
import asyncio
import json

import aiohttp
from dynamo.llm import (
    KvEventPublisher,
    ModelInput,
    ModelRuntimeConfig,
    ModelType,
    WorkerType,
    register_model,
)
from dynamo.runtime import dynamo_worker

# vLLM closes a connection that is idle for 5 s. A request that is sent at that moment fails.
KEEP_ALIVE_SECONDS = 2
# The first chunk of a response repeats the prompt's token ids, in one line.
LONGEST_LINE_BYTES = 4 << 20


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    for name in "address", "model", "model-folder":
        parser.add_argument(f"--{name}", required=True)
    for name in "events", "chat-template":
        parser.add_argument(f"--{name}")
    for name in "block-size", "blocks", "longest-request", "step-tokens", "slots":
        parser.add_argument(f"--{name}", required=True, type=int)
    return parser.parse_args()


def runtime_config(engine):
    """Returns the engine's limits, which Dynamo's own worker takes from vLLM's configuration."""
    config = ModelRuntimeConfig()
    config.total_kv_blocks = engine.blocks
    config.context_length = engine.longest_request
    config.max_num_batched_tokens = engine.step_tokens
    config.max_num_seqs = engine.slots
    config.enable_local_indexer = bool(engine.events)
    config.kv_event_publishing_enabled = bool(engine.events)
    return config


class Forwarder:
    """Serves Dynamo's requests from the engine's completions route."""

    def __init__(self, engine):
        self.model = engine.model
        self.session = aiohttp.ClientSession(
            f"http://{engine.address}",
            connector=aiohttp.TCPConnector(
                limit=0, keepalive_timeout=KEEP_ALIVE_SECONDS
            ),
            read_bufsize=LONGEST_LINE_BYTES,
            raise_for_status=True,
        )

    async def generate(self, request):
        body = {
            "model": self.model,
            "prompt": request["token_ids"],
            "max_tokens": request["stop_conditions"]["max_tokens"],
            "stream": True,
            "return_token_ids": True,
        }
        async with self.session.post("/v1/completions", json=body) as response:
            async for line in response.content:
                if not line.startswith(b"data: {"):
                    continue
                choice = json.loads(line.removeprefix(b"data: "))["choices"][0]
                yield {key: choice[key] for key in ("token_ids", "finish_reason")}


@dynamo_worker()
async def serve(runtime):
    engine = parse_arguments()
    endpoint = runtime.endpoint("dynamo.backend.generate")
    publisher = engine.events and KvEventPublisher(
        endpoint,
        kv_block_size=engine.block_size,
        zmq_endpoint=engine.events,
        zmq_topic="",
        enable_local_indexer=True,
    )
    await register_model(
        ModelInput.Tokens,
        ModelType.Chat,
        endpoint,
        engine.model_folder,
        engine.model,
        worker_type=WorkerType.Aggregated,
        kv_cache_block_size=engine.block_size,
        runtime_config=runtime_config(engine),
        custom_template_path=engine.chat_template,
    )
    await endpoint.serve_endpoint(Forwarder(engine).generate)
    if publisher:
        publisher.shutdown()


if __name__ == "__main__":
    asyncio.run(serve())
