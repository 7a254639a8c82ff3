"""Client for kvindex: queries which engine has how much of a prompt in its KV cache.

There are three kinds of calls:

- `schedule` chooses the engine for a request, by caches and by the load of all routers. Start here.
- Routing calls (`match_tokens`, `match_hashes`, `match`, `match_batch`) *fail open*: they end within a deadline (20 ms
  by default) and return an `Answer`, which is `Unknown` if no node answers in time. A user's request must not fail
  when the index is down. Like `schedule`, they raise only for a mistake in the call.
- Admin calls (`register`, `unregister`, `clear`, `drain`, `undrain`, `publish`, `list_workers`, `tokenize`, `explain`,
  `watch`, `cluster_status`) raise `CallError`, which shows whether a retry may succeed.

Use `Client` with threads and `AsyncClient` with asyncio.
"""

from . import v1
from ._aio import AsyncClient
from ._answer import Answer, CallError, Known, Unknown
from ._client import Client
from ._engine_list import EngineList
from ._question import prompt_of_hashes, prompt_of_tokens, question
from ._schedule import Reservation
from ._settings import Settings
from ._words import word, words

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
    "prompt_of_hashes",
    "prompt_of_tokens",
    "question",
    "v1",
    "word",
    "words",
]
