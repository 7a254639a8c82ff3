"""Makes prefix recovery deterministic for layouts with partial blocks.

No event shows the position of a partial block. A node finds it in the hashes of a sampled query, if it has hashed that
query before the event arrives. It samples within a budget, and only once it knows that the engine has partial blocks.
"""

import re
from collections import Counter
from collections.abc import Callable

import msgpack

from fuzzer.layouts import Layout
from fuzzer.trace import Query, Trace
from fuzzer.traffic import Prompt
from rig import web
from rig.processes import until

SAMPLES = re.compile(r'^kvindex_prefix_samples_total\{outcome="(\w+)"\} (\d+)', re.M)


def needs_samples(layout: Layout) -> bool:
    """Returns true if a node may sample the queries for this layout, although it has missed no event."""
    return bool(layout.has_partial_hits or layout.small_groups("mamba"))


def send_until_sampled[Row](node_address: str, send: Callable[[], Row]) -> Row:
    """Repeats a query while the node's budget skips it, and returns its result once the node has hashed it.

    The node must get no other query meanwhile, because its counters cover all of them.
    """

    def admitted_result() -> list[Row]:
        skipped = count_samples(node_address)["skipped"]
        row = send()
        return [row] if count_samples(node_address)["skipped"] == skipped else []

    def has_hashed_all() -> bool:
        samples = count_samples(node_address)
        return samples["hashed"] == samples["queued"]

    results: list[Row] = until("the node's budget admits a query", admitted_result)
    until("the node has hashed its samples", has_hashed_all)
    return results[0]


def count_samples(node_address: str) -> Counter[str]:
    """Returns the node's number of samples for each outcome."""
    series = SAMPLES.findall(web.call(node_address, "/metrics"))
    return Counter({outcome: int(count) for outcome, count in series})


def unsampled_prompts(layout: Layout, trace: Trace) -> list[Prompt]:
    """Returns the prompts that have arrived before the engine has announced both a partial and a whole block."""
    prompts = []
    sizes: set[int] = set()
    for step in trace.steps:
        if isinstance(step, bytes):
            sizes |= attention_block_sizes(step)
        else:
            prompts.append(step.prompt if isinstance(step, Query) else step)
        if layout.full_block in sizes and min(sizes) < layout.full_block:
            break
    return prompts


def attention_block_sizes(batch: bytes) -> set[int]:
    """Returns the sizes in tokens of the attention blocks that a batch stores on the device."""
    return {
        event["block_size"]
        for event in msgpack.unpackb(batch)[1]
        if event["type"] == "BlockStored"
        and event["medium"] == "GPU"
        and event["kv_cache_spec_kind"] != "mamba"
    }


def shares_hit(query: Query, prompt: Prompt) -> bool:
    """Returns true if `prompt` has all tokens that the engine reuses for the query, so it may have stored their end."""
    end = query.reused_tokens
    return prompt.tokens[:end] == query.prompt.tokens[:end]
