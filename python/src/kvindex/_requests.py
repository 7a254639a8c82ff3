"""Functions that build prompts and queries."""

from __future__ import annotations

import json
import sys
from array import array
from typing import Any, Iterable, Literal, Mapping, Optional, Union

from . import v1
from ._enums import enum_constant

#: Token ids: a sequence, an array such as NumPy's, or bytes that hold them as little-endian 32-bit words.
Tokens = Union[Iterable[int], bytes, bytearray, memoryview]

#: The result of `tokenize`, `token_prompt` or `hash_prompt`.
PromptLike = Union[v1.TokenizeResponse, v1.Prompt]

#: A prompt, or a query that has its options already.
Query = Union[PromptLike, v1.MatchRequest]

Consistency = Literal["local", "lease", "linearizable"]

#: The APIs of engines.
Api = Literal[
    "chat", "completions", "responses", "messages", "vllm_generate", "sglang_generate"
]

_NOT_TOKENS = "tokens must be a flat sequence of token ids, not text or a batch; pass the result of `tokenize` to `match`"

#: The JSON body of a request for an engine: parsed, or as its text.
Body = Union[Mapping[str, Any], str, bytes]


def packed(tokens: Tokens) -> bytes:
    """Packs token ids as little-endian 32-bit words, which a node hashes without copying."""
    if (
        isinstance(tokens, (bytes, bytearray, memoryview))
        and memoryview(tokens).itemsize == 1
    ):
        return bytes(tokens)
    if hasattr(tokens, "__array__"):
        return _packed_array(tokens.__array__())
    # "I" has 4 bytes on all current platforms; elsewhere "L" has.
    try:
        words = array("I" if array("I").itemsize == 4 else "L", tokens)
    except TypeError as error:
        raise TypeError(_NOT_TOKENS) from error
    if sys.byteorder == "big":
        words.byteswap()
    return words.tobytes()


def _packed_array(ids: Any) -> bytes:
    """Packs a NumPy array without a loop in Python. `astype` alone would wrap or round invalid ids."""
    if ids.ndim != 1 or ids.dtype.kind not in "iu":
        raise TypeError(_NOT_TOKENS)
    if ids.size and (int(ids.min()) < 0 or int(ids.max()) >= 2**32):
        raise OverflowError("token ids must be between 0 and 2**32 - 1")
    return bytes(ids.astype("<u4", copy=False).tobytes())


def token_prompt(
    model: str,
    tokens: Tokens,
    *,
    tenant: str = "",
    lora: Optional[str] = None,
    cache_salt: Optional[str] = None,
    block_size: int = 0,
    items: Iterable[v1.PromptItem] = (),
) -> v1.Prompt:
    """Returns a prompt for `model` with these token ids. `block_size` (tokens) selects workers with this block size."""
    return v1.Prompt(
        model=model,
        tenant=tenant,
        lora_name=lora,
        cache_salt=cache_salt,
        token_ids_le=packed(tokens),
        block_size=block_size,
        items=items,
    )


def hash_prompt(
    model: str,
    block_size: int,
    *,
    sequence: Iterable[int] = (),
    engine: Iterable[int] = (),
    tenant: str = "",
    lora: Optional[str] = None,
) -> v1.Prompt:
    """Returns a prompt of block hashes, first to last: `sequence` hashes (XXH3-64, seed 1337) or the `engine`'s."""
    return v1.Prompt(
        model=model,
        tenant=tenant,
        lora_name=lora,
        block_size=block_size,
        sequence_hashes=sequence,
        engine_block_hashes=engine,
    )


def match_request(
    prompt: Query,
    *,
    candidates: Iterable[str] = (),
    role: Optional[str] = None,
    pd_group: Optional[str] = None,
    labels: Optional[Mapping[str, str]] = None,
    tier: Optional[str] = None,
    top_k: Optional[int] = None,
    consistency: Optional[Consistency] = None,
    lengths: Optional[bool] = None,
    min_matched_blocks: int = 0,
    group_rollup: bool = False,
    pool: bool = False,
    total_tokens: int = 0,
    skip_hits: bool = False,
) -> v1.MatchRequest:
    """Returns a query with options, for `match_batch`. The options are those of `Client.match`."""
    request = v1.MatchRequest(
        candidates=name_list("candidates", candidates),
        role=role,
        pd_group=pd_group,
        labels=dict(labels or {}),
        tier=tier,
        top_k=top_k,
        consistency=enum_constant("CONSISTENCY", consistency),
        min_matched_blocks=min_matched_blocks,
        group_rollup=group_rollup,
        pool=pool,
        total_tokens=total_tokens,
        skip_hits=skip_hits,
    )
    if lengths is not None:
        request.lengths = lengths
    if not isinstance(prompt, v1.MatchRequest):
        request.prompt.CopyFrom(as_prompt(prompt))
    elif request.ListFields():
        raise TypeError("give the options either as keywords or in a MatchRequest")
    else:
        request.CopyFrom(prompt)
    return request


def as_prompt(prompt: PromptLike) -> v1.Prompt:
    if isinstance(prompt, v1.TokenizeResponse):
        return prompt.prompt
    if isinstance(prompt, v1.Prompt):
        return prompt
    raise TypeError(
        f"prompt must be the result of `tokenize`, `token_prompt` or `hash_prompt`, not {type(prompt).__name__}"
    )


def name_list(option: str, names: Iterable[str]) -> list[str]:
    """Returns the names as a list. protobuf would read one string as a list of its characters."""
    if isinstance(names, str):
        raise TypeError(f"{option} must be a list of names, such as [{names!r}]")
    return list(names)


def body_text(body: Body) -> str:
    """Returns a body as JSON. Keys keep their order, because a chat template prints them in that order."""
    if isinstance(body, bytes):
        return body.decode()
    if isinstance(body, str):
        return body
    return json.dumps(dict(body))


def register_request(worker: Union[str, v1.RegisterRequest]) -> v1.RegisterRequest:
    if isinstance(worker, str):
        return v1.RegisterRequest(address=worker)
    if isinstance(worker, v1.RegisterRequest):
        return worker
    raise TypeError(
        f"worker must be 'host:port' or a v1.RegisterRequest, not {type(worker).__name__}"
    )
