"""Gives vLLM the KV-cache groups of another model. `fuzzer/layouts.py` describes the groups.

For a server, NO_MODEL_LAYOUT has a layout as JSON. Its worker keeps no KV, so its answers are always the same.
"""

import json
import os

import torch
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_interface import AttentionSpec, MambaSpec, MLAAttentionSpec

from no_model.worker import NoModelWorker

# All layers have pages of this size, so vLLM's planner keeps their block sizes.
PAGE_BYTES = 1 << 18
ANSWER_TOKEN = 260


def layer_configs(groups, drafts):
    """Returns one layer for each group. `drafts` is the number of speculative tokens."""
    return {
        f"layers.{number}.attn": layer_config(**group, drafts=drafts)
        for number, group in enumerate(groups)
    }


def layer_config(kind, block, reach, drafts):
    if kind == "mamba":
        state = MambaSpec(
            block_size=block, shapes=((PAGE_BYTES // 2,),), dtypes=(torch.float16,)
        )
        return managers.MambaManager.layer_config(
            state, enable_prefix_caching=True, num_speculative_blocks=drafts
        )
    is_mla = kind in ("mla", "window_mla", "replayed_window", "ring")
    spec = (MLAAttentionSpec if is_mla else AttentionSpec)(
        block_size=block,
        num_kv_heads=1,
        head_size=4,
        dtype=torch.float16,
        page_size_padded=PAGE_BYTES,
    )
    match kind:
        case "full" | "mla":
            return managers.FullAttentionManager.layer_config(spec)
        case "window" | "window_mla" | "replayed_window":
            return managers.SlidingWindowManager.layer_config(
                spec, sliding_window=reach, bounded_replay=kind == "replayed_window"
            )
        case "drafter_window":
            return managers.DFlashSlidingWindowManager.layer_config(
                spec,
                sliding_window=reach,
                num_speculative_tokens=drafts,
                max_in_flight_steps=2,
                num_lookahead_tokens=drafts + 1,
            )
        case "chunked":
            return managers.ChunkedLocalAttentionManager.layer_config(
                spec, attention_chunk_size=reach
            )
        case "ring":
            return managers.CircularBufferManager.layer_config(spec)
    raise ValueError(f"unknown kind of KV-cache group: {kind}")


def server_layout():
    return json.loads(os.environ["NO_MODEL_LAYOUT"])


def configure_server(config):
    """Selects the worker, and lets vLLM hash lookahead tokens as it does for a drafter."""
    config.parallel_config.worker_cls = "no_model.layouts.LayoutWorker"
    lookahead = server_layout()["lookahead"]
    type(config)._resolve_num_hash_lookahead_tokens = lambda _: lookahead


class PromptOnly:
    """A request's sequence without KV."""

    def __init__(self, request):
        self.prompt_tokens = len(request.prompt_token_ids)

    def add_blocks(self, blocks):
        pass

    def forward(self, start, end):
        return [ANSWER_TOKEN] if end >= self.prompt_tokens else []


class LayoutWorker(NoModelWorker):
    def get_kv_cache_layer_configs(self):
        return layer_configs(server_layout()["groups"], drafts=0)

    def determine_available_memory(self):
        return 1 << 40

    def initialize_from_config(self, config):
        self.cache_config.num_gpu_blocks = config.num_blocks
        self.cache_config.hash_block_size = config.hash_block_size

    def new_sequence(self, request):
        return PromptOnly(request)
