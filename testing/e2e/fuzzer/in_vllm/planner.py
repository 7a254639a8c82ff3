"""Lets vLLM's model class, backend selection and planner lay out a deployment's KV cache. Needs `simulated_gpu`."""

import shlex
from types import SimpleNamespace

import torch

# These take long, so they are imported once, before each deployment gets its own process.
import vllm.model_executor.layers.fused_moe
import vllm.model_executor.layers.quantization.mxfp4
import vllm.model_executor.models.llama  # noqa: F401
from torch.testing._internal.distributed.fake_pg import FakeStore
from vllm.config import set_current_vllm_config
from vllm.distributed import parallel_state
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.model_loader.utils import initialize_model
from vllm.model_executor.models import registry
from vllm.platforms import current_platform
from vllm.usage.usage_lib import UsageContext
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.core import kv_cache_planning
from vllm.v1.engine.core import resolve_kv_cache_layout
from vllm.v1.kv_cache_interface import MLAAttentionSpec
from vllm.v1.worker.gpu.attn_utils import get_kv_cache_layer_configs
from vllm.v1.worker.worker_base import WorkerBase
from vllm.v1.worker.workspace import init_workspace_manager

from fuzzer.in_vllm.simulated_gpu import CudaAsMeta

FIXED_FLAGS = (
    "--skip-tokenizer-init --enforce-eager --language-model-only --max-model-len 32768"
)
CACHE_BYTES = 60 << 30
# The kinds of groups by the names of their managers. A new manager also needs a case in the plugin's layouts.py.
KINDS = {
    "FullAttentionManager": "full",
    "SlidingWindowManager": "window",
    "DFlashSlidingWindowManager": "drafter_window",
    "ChunkedLocalAttentionManager": "chunked",
    "MambaManager": "mamba",
    "CircularBufferManager": "ring",
}

# Another process would not have the simulated GPU.
registry._run_in_subprocess = lambda call: call()


def plan_layout(folder, flags):
    """Returns the fields of a `Layout` for the model in `folder`. Call it only once in a process."""
    parser = EngineArgs.add_cli_args(FlexibleArgumentParser())
    words = shlex.split(f"{FIXED_FLAGS} {flags}".replace("DRAFT", f"{folder}/draft"))
    arguments = EngineArgs.from_cli_args(parser.parse_args(["--model", folder, *words]))
    config = arguments.create_engine_config(UsageContext.OPENAI_API_SERVER)
    become_first_rank(config.parallel_config)
    init_workspace_manager(torch.device("meta"))
    with set_current_vllm_config(config):
        construct_layers(config)
        groups = plan_groups(config)
    return {
        "groups": [describe(group) for group in groups],
        "dcp": config.parallel_config.decode_context_parallel_size,
        "match_unit": arguments.prefix_match_unit,
        "drafts": config.num_speculative_tokens,
        "lookahead": config.num_hash_lookahead_tokens,
    }


class FirstRank:
    """Stands for a process group."""

    rank = local_rank = rank_in_group = first_rank = 0
    is_first_rank = is_last_rank = True
    device = torch.device("meta")
    device_communicator = SimpleNamespace(ca_comm=None)
    unique_name = "group"

    def __init__(self, size):
        self.world_size = size
        self.ranks = list(range(size))
        self.device_group = self.cpu_group = torch.distributed.new_group(self.ranks)


def become_first_rank(parallel):
    ranks = parallel.tensor_parallel_size
    torch.distributed.init_process_group(
        "fake", store=FakeStore(), rank=0, world_size=ranks
    )
    sizes = dict.fromkeys(["_WORLD", "_TP", "_EP", "_ETP"], ranks)
    sizes |= dict.fromkeys(["_PP", "_DP", "_PCP"], 1)
    sizes["_DCP"] = parallel.decode_context_parallel_size
    for name, size in sizes.items():
        setattr(parallel_state, name, FirstRank(size))


def construct_layers(config):
    construct(config, config.model_config)
    if speculation := config.speculative_config:
        layers = config.compilation_config.static_forward_context
        own_layers = set(layers)
        draft_config = speculation.apply_draft_overrides(config)
        construct(draft_config, speculation.draft_model_config)
        for name in layers.keys() - own_layers:
            layers[name].is_draft_layer = True


def construct(config, model):
    with set_default_torch_dtype(model.dtype), torch.device("meta"), CudaAsMeta():
        initialize_model(vllm_config=config, model_config=model)


def plan_groups(config):
    """Follows `EngineCore._initialize_kv_caches`."""
    current_platform.update_block_size_for_backend(config)
    layers = [get_kv_cache_layer_configs(config)]
    if size := kv_cache_planning.resolve_mamba_block_size(config, layers):
        config.cache_config.mamba_block_size = size
        layers = [get_kv_cache_layer_configs(config)]
    worker = SimpleNamespace(vllm_config=config)
    supported = WorkerBase.get_supported_kv_cache_layouts(worker)
    resolve_kv_cache_layout(config, [supported], list(layers[0].values()))
    groups = kv_cache_planning.get_global_kv_cache_groups(config, layers)
    cache, _ = kv_cache_planning.plan_kv_cache(config, layers, [CACHE_BYTES], groups)
    return cache.kv_cache_groups


def describe(group):
    """Returns the fields of a `Group`."""
    kind = KINDS[group.manager_cls.__name__]
    is_mla = isinstance(next(iter(group.kv_cache_specs.values())), MLAAttentionSpec)
    if kind == "window" and not group.prefix_cacheable:
        kind = "replayed_window"
    elif is_mla:
        kind = {"full": "mla", "window": "window_mla"}.get(kind, kind)
    parameters = group.manager_config.params
    names = "sliding_window", "attention_chunk_size"
    reach = [getattr(parameters, name) for name in names if hasattr(parameters, name)]
    return [kind, group.block_size, *reach]
