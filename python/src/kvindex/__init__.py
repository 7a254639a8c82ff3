"""Asks kvindex how much of a prompt each LLM inference engine has in its KV cache.

    from kvindex import Client

    client = Client("127.0.0.1:9590")  # create one and share it
    chat = {"model": "llama", "messages": [{"role": "user", "content": "Hello"}]}

    prompt = client.tokenize(chat)  # an engine renders it; may raise CallError
    answer = client.match(prompt)  # false if no node answers in time
    for address in ["10.0.0.7:8000", "10.0.0.8:8000"]:
        worker = answer.worker(address)  # None if it is unknown, or without an answer
        print(address, worker.matched_tokens if worker else "unknown")

A request must not fail because the index is down, so `match` returns `Unknown` instead of raising. So do its variants,
such as `match_tokens` for a router that has the token ids. `schedule` lets kvindex choose the engine, and likewise raises
only for a mistake in the call. `tokenize` and all other calls raise `CallError`.

Use `Client` with threads and `AsyncClient` with asyncio.
"""

from . import v1
from ._aio import AsyncClient
from ._answer import Answer, CallError, Known, Unknown
from ._client import Client
from ._engine_list import EngineList
from ._enums import enum_name, enum_names
from ._requests import hash_prompt, match_request, token_prompt
from ._schedule import Reservation
from ._settings import Settings

__all__ = [
    "Answer",
    "AsyncClient",
    "CallError",
    "Client",
    "EngineList",
    "Known",
    "Reservation",
    "Settings",
    "Unknown",
    "enum_name",
    "enum_names",
    "hash_prompt",
    "match_request",
    "token_prompt",
    "v1",
]
