"""Lets SGLang's scheduler and caches run on a CPU as they do on a GPU.

The stand-ins are the forward pass, the kernels of a Mamba model, the copies between device and host, and the machine's
memory. None of them decides what is cached, evicted or announced.
"""

import functools
import random
from collections.abc import Callable
from typing import Any

import psutil
import torch
from sglang.srt.arg_groups import mamba_hook
from sglang.srt.layers.logits_processor import LogitsProcessorOutput
from sglang.srt.managers.tp_worker import TpModelWorker
from sglang.srt.managers.utils import GenerationBatchResult
from sglang.srt.mem_cache import l2_transfer, tree_cache_builder
from sglang.srt.mem_cache.pool_host import base as host_pool
from sglang.srt.mem_cache.pool_host import common as host_memory
from sglang.srt.model_executor.model_runner import ModelRunner
from sglang.srt.model_executor.model_runner_components import attention_backend_setup
from sglang.srt.platforms.interface import SRTPlatform

# The size of the machine's memory that SGLang sees. The pools of a scenario take a few megabytes of it.
MEMORY_BYTES = 64 << 30

# Maps the id of each request to the seed of its answer.
answer_seeds: dict[str, float] = {}


def install() -> None:
    """Puts the stand-ins into SGLang and PyTorch, for the rest of the process."""
    TpModelWorker.forward_batch_generation = forward
    ModelRunner.prewarm_sampling = ignore
    replace_mamba_kernels()
    replace_host_copies()
    replace_free_memory()


def use_eagle_keys() -> None:
    """Gives the radix tree the keys that it has with EAGLE or MTP. No drafter runs."""
    parameters = tree_cache_builder.CacheInitParams
    tree_cache_builder.CacheInitParams = lambda **fields: parameters(
        **fields | {"is_eagle": True}
    )


def ignore(*_: object, **__: object) -> None:
    return None


def forward(_worker: TpModelWorker, batch: Any, **_: object) -> GenerationBatchResult:
    """Returns a token for each request that depends only on the request's seed and the position."""
    tokens = []
    for request, length in zip(batch.reqs, batch.seq_lens_cpu.tolist(), strict=True):
        dice = random.Random(f"{answer_seeds[request.rid]} {length}")
        tokens.append(dice.randrange(100, 30_000))
    return GenerationBatchResult(
        logits_output=LogitsProcessorOutput(next_token_logits=None),
        next_token_ids=torch.tensor(tokens),
        can_run_cuda_graph=False,
    )


def replace_mamba_kernels() -> None:
    """SGLang has these kernels only for accelerators, and would otherwise choose a simpler cache."""
    attention_backend_setup.attn_backend_wrapper = lambda _runner, backend: backend
    mamba_hook._platform_supports_mamba_cache_extra_buffer = lambda: True
    SRTPlatform.supports_linear_attn_extra_buffer = lambda *_: True


class FinishedEvent:
    """A device event that has already happened."""

    __init__ = record = wait = synchronize = ignore

    def query(self) -> bool:
        return True

    def elapsed_time(self, _end: object) -> float:
        return 1.0


def replace_host_copies() -> None:
    """Makes each copy end at once. Pinned memory needs a GPU, so tensors are not pinned."""

    def copy(*_: object, **__: object) -> l2_transfer.TransferCompletion:
        return l2_transfer.TransferCompletion(FinishedEvent(), FinishedEvent(), False)

    l2_transfer.L2TransferEngine.submit_device_to_host = copy
    l2_transfer.L2TransferEngine.submit_host_to_device = copy
    torch.cpu.Event = FinishedEvent
    host_memory._cuda_host_register = ignore
    torch.Tensor.pin_memory = lambda tensor, *_, **__: tensor
    for name in "empty", "zeros", "tensor", "full":
        setattr(torch, name, functools.partial(unpinned, getattr(torch, name)))


def unpinned(
    create: Callable[..., torch.Tensor], *arguments: object, **options: object
) -> torch.Tensor:
    options.pop("pin_memory", None)
    return create(*arguments, **options)


def replace_free_memory() -> None:
    """SGLang sizes its pools by the free memory, and refuses a host tier unless 10 GiB would remain."""
    memory = psutil.virtual_memory()._replace(
        total=MEMORY_BYTES, available=MEMORY_BYTES
    )
    psutil.virtual_memory = lambda: memory
    # The reserve also applies to the limit of a container.
    host_pool.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0
