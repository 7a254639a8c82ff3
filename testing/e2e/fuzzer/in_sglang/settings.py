"""Turns a scenario into a model's configuration and SGLang's command line."""

import json
from pathlib import Path

from fuzzer.layouts import Layout
from fuzzer.scenario import Scenario

MAX_MODEL_LEN = 65_536
MAX_RUNNING_REQUESTS = 16
TINY_MODEL = {
    "vocab_size": 70_000,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 2,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "head_dim": 8,
    "max_position_embeddings": MAX_MODEL_LEN,
    "torch_dtype": "float32",
    "eos_token_id": 2,
}


def model_config(layout: Layout) -> dict[str, object]:
    """Returns the `config.json` of a model for which SGLang chooses this kind of cache."""
    if windows := layout.of_kind("window"):
        return TINY_MODEL | {
            "architectures": ["Olmo2ForCausalLM"],
            "model_type": "olmo2",
            "layer_types": ["sliding_attention", "full_attention"],
            "sliding_window": windows[0].reach,
        }
    if layout.of_kind("mamba"):
        return TINY_MODEL | {
            "architectures": ["Qwen3NextForCausalLM"],
            "model_type": "qwen3_next",
            "full_attention_interval": 2,
            "linear_key_head_dim": 8,
            "linear_value_head_dim": 8,
            "linear_num_key_heads": 1,
            "linear_num_value_heads": 1,
        }
    return TINY_MODEL | {"architectures": ["LlamaForCausalLM"], "model_type": "llama"}


def command_line(scenario: Scenario, model: str, model_folder: Path) -> list[str]:
    """Returns the flags of `sglang serve`."""
    # The player publishes the batches later, so SGLang opens no socket for them.
    events = {"publisher": "null"}
    if scenario.event_format:
        events["format"] = scenario.event_format
    # True stands for a flag without a value. False and None leave a flag out.
    flags: dict[str, object] = {
        "model-path": model_folder,
        "served-model-name": model,
        "load-format": "dummy",
        "device": "cpu",
        "attention-backend": "torch_native",
        "dtype": "float32",
        "mem-fraction-static": 0.5,
        "skip-tokenizer-init": True,
        "log-level": "error",
        "random-seed": 0,
        "kv-events-config": json.dumps(events),
        "context-length": MAX_MODEL_LEN,
        "max-running-requests": MAX_RUNNING_REQUESTS,
        "page-size": scenario.layout.full_block,
        "max-total-tokens": scenario.cache_tokens + 3 * scenario.shared_tokens,
        "chunked-prefill-size": scenario.step_tokens,
        "disable-overlap-schedule": not scenario.overlapping_steps,
        "enable-mixed-chunk": scenario.mixed_chunks,
        "radix-eviction-policy": scenario.device_eviction,
        "schedule-policy": scenario.schedule_policy,
    }
    if scenario.layout.of_kind("window"):
        flags["swa-full-tokens-ratio"] = scenario.window_share
    if scenario.layout.of_kind("mamba"):
        flags["max-mamba-cache-size"] = scenario.mamba_states
        flags["mamba-radix-cache-strategy"] = scenario.mamba_strategy
        flags["hybrid-cache-checkpoints-level"] = scenario.checkpoint_level
    if scenario.host_size:
        flags["enable-hierarchical-cache"] = True
        flags["hicache-ratio"] = scenario.host_size
        flags["hicache-write-policy"] = scenario.host_write_policy
    return [
        f"--{name}" if value is True else f"--{name}={value}"
        for name, value in flags.items()
        if value is not None and value is not False
    ]
