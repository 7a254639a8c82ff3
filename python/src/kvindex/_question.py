"""Functions that build prompts and queries."""

from __future__ import annotations

import json
import sys
from array import array
from typing import Any, Iterable, Literal, Mapping, Optional, Sequence, Union

from .v1 import query_pb2

#: Token ids, or the same packed as little-endian 32-bit words, such as `numpy.asarray(ids, "<u4").tobytes()`.
Tokens = Union[Sequence[int], Iterable[int], bytes, bytearray, memoryview]

#: The JSON body of a request for an engine: parsed, or as its text.
Body = Union[Mapping[str, Any], str, bytes]


def packed(tokens: Tokens) -> bytes:
    """Packs token ids as little-endian 32-bit words, which a node hashes without copying."""
    if isinstance(tokens, (bytes, bytearray, memoryview)):
        return bytes(tokens)
    # "I" has 4 bytes on all current platforms; elsewhere "L" has.
    try:
        words = array("I" if array("I").itemsize == 4 else "L", tokens)
    except TypeError as error:
        raise TypeError(
            "tokens must be a flat sequence of token ids, not text or a batch"
        ) from error
    if sys.byteorder == "big":
        words.byteswap()
    return words.tobytes()


def prompt_of_tokens(
    model: str,
    tokens: Tokens,
    *,
    tenant: str = "",
    lora: Optional[str] = None,
    cache_salt: Optional[str] = None,
    block_size: int = 0,
    items: Iterable[query_pb2.PromptItem] = (),
) -> query_pb2.Prompt:
    """Returns a prompt for `model` with these token ids. `block_size` (tokens) selects workers with this block size."""
    return query_pb2.Prompt(
        model=model,
        tenant=tenant,
        lora_name=lora,
        cache_salt=cache_salt,
        token_ids_le=packed(tokens),
        block_size=block_size,
        items=items,
    )


def prompt_of_hashes(
    model: str,
    block_size: int,
    *,
    sequence: Iterable[int] = (),
    engine: Iterable[int] = (),
    tenant: str = "",
    lora: Optional[str] = None,
) -> query_pb2.Prompt:
    """Returns a prompt of block hashes, first to last: `sequence` hashes (XXH3-64, seed 1337) or the `engine`'s."""
    return query_pb2.Prompt(
        model=model,
        tenant=tenant,
        lora_name=lora,
        block_size=block_size,
        sequence_hashes=sequence,
        engine_block_hashes=engine,
    )


def question(
    prompt: query_pb2.Prompt,
    *,
    candidates: Iterable[str] = (),
    role: Optional[str] = None,
    pd_group: Optional[str] = None,
    labels: Optional[Mapping[str, str]] = None,
    tier: Optional[str] = None,
    top_k: Optional[int] = None,
    min_matched_blocks: int = 0,
    group_rollup: bool = False,
    consistency: Literal["local", "lease", "linearizable"] = "local",
    pool: bool = False,
    lengths: bool = False,
) -> query_pb2.MatchRequest:
    """Returns a query with options. The parameters are the fields of `MatchRequest`."""
    fields: dict[str, Any] = {
        "role": role,
        "pd_group": pd_group,
        "tier": tier,
        "top_k": top_k,
    }
    return query_pb2.MatchRequest(
        prompt=prompt,
        candidates=candidates,
        labels=dict(labels or {}),
        min_matched_blocks=min_matched_blocks,
        group_rollup=group_rollup,
        consistency=f"CONSISTENCY_{consistency.upper()}",
        pool=pool,
        lengths=lengths,
        **fields,
    )


def best_and_lengths(prompt: query_pb2.Prompt) -> query_pb2.MatchRequest:
    """Returns a query for the rows of the best 16 workers, and the lengths of all."""
    return question(prompt, top_k=16, lengths=True)


def tokenize_request(body: Body, more: dict[str, Any]) -> query_pb2.TokenizeRequest:
    """Returns the message of `Tokenize`. Keys keep their order, because a chat template prints them in that order."""
    if isinstance(body, bytes):
        text = body.decode()
    elif isinstance(body, str):
        text = body
    else:
        text = json.dumps(dict(body))
    return query_pb2.TokenizeRequest(request=text, **more)
