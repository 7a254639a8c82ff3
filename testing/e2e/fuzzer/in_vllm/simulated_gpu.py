"""Makes vLLM believe in a GPU, far enough to construct a model on PyTorch's meta device and to choose its backends."""

import contextlib
import importlib.abc
import importlib.machinery
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

# These must be imported while PyTorch still knows that it has no GPU.
import torch
import torch._dynamo
import transformers.modeling_utils  # noqa: F401
import xgrammar  # noqa: F401

COMPUTE_CAPABILITIES = {"H200": (9, 0), "B200": (10, 0)}
KERNEL_PACKAGES = {
    "cuda",
    "cutlass",
    "deep_gemm",
    "flashinfer",
    "flashinfer_cubin",
    "quack",
    "tilelang",
}
KERNEL_MODULES_OF_VLLM = (
    "vllm._C",
    "vllm._deepselect",
    "vllm._flash",
    "vllm._moe_C",
    "vllm.cute_utils",
    "vllm.third_party.deep_gemm",
    "vllm.vllm_flash_attn._vllm",
    "vllm.vllm_flash_attn.cute",
)


def install(gpu):
    """Call this before vLLM is imported."""
    sys.meta_path.insert(0, KernelImporter())
    patch_torch(gpu)
    patch_vllm()


class KernelImporter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports each package of GPU kernels as a mock."""

    def find_spec(self, name, *_):
        is_package = name.split(".")[0] in KERNEL_PACKAGES
        if is_package or name.startswith(KERNEL_MODULES_OF_VLLM):
            return importlib.machinery.ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec):
        return MagicMock(
            __name__=spec.name, __path__=[], __spec__=spec, __version__="99.0.0"
        )

    def exec_module(self, module):
        pass


class SupportedKernels(torch._ops._OpNamespace):
    """A namespace of operators, all of which say that they are supported."""

    def __getattr__(self, name):
        if name.startswith("__"):
            return object.__getattribute__(self, name)
        return MagicMock(return_value=1)


class Unused:
    def __init__(self, *_, **__):
        pass


def patch_torch(gpu):
    major, minor = COMPUTE_CAPABILITIES[gpu]
    properties = SimpleNamespace(
        name=f"NVIDIA {gpu}",
        major=major,
        minor=minor,
        total_memory=141 << 30,
        multi_processor_count=132,
        shared_memory_per_block_optin=232_448,
        is_integrated=False,
    )
    torch.version.cuda = "13.0"
    torch.cuda.get_device_capability = lambda *_: (major, minor)
    torch.cuda.get_device_properties = lambda *_: properties
    torch.cuda.get_device_name = lambda *_: properties.name
    torch.cuda.current_device = torch.accelerator.current_device_index = lambda: 0
    torch.accelerator.device_index = contextlib.nullcontext
    torch.cuda.Stream = torch.cuda.Event = torch.Stream = torch.Event = Unused
    torch.cuda.current_stream = torch.accelerator.empty_cache = Unused
    torch.library.register_fake = lambda *_, **__: lambda function: function
    for name in "_C", "_moe_C", "_C_cuda_utils", "_flashkda_C":
        getattr(torch.ops, name).__class__ = SupportedKernels


def patch_vllm():
    from vllm import platforms

    platforms.builtin_platform_plugins.clear()
    platforms.builtin_platform_plugins["cuda"] = lambda: (
        "vllm.platforms.cuda.CudaPlatform"
    )
    platforms._current_platform = None
    platform = type(platforms.current_platform)
    platform.device_count = classmethod(lambda _: 16)
    platform.is_pin_memory_available = classmethod(lambda _: False)
    platform.use_custom_allreduce = classmethod(lambda _: False)

    from vllm.triton_utils import triton

    def triton_config(kwargs, num_stages=1, num_warps=4, **more):
        return SimpleNamespace(
            kwargs=kwargs, num_stages=num_stages, num_warps=num_warps, **more
        )

    triton.Config = triton_config

    from vllm.v1.attention.backends import flashinfer

    flashinfer._get_multi_ctas_kv_counter_buffer = Unused


class CudaAsMeta(torch.overrides.TorchFunctionMode):
    """Puts each tensor that is meant for the GPU on the meta device."""

    def __torch_function__(self, function, _types, args=(), kwargs=None):
        if function is torch.Tensor.cuda:
            return args[0]
        kwargs = {name: to_meta(value) for name, value in (kwargs or {}).items()}
        kwargs.pop("pin_memory", None)
        if isinstance(kwargs.get("device"), int):
            kwargs["device"] = "meta"
        if function is not torch.device:
            args = map(to_meta, args)
        return function(*args, **kwargs)


def to_meta(value):
    is_gpu = isinstance(value, (str, torch.device)) and str(value).startswith("cuda")
    return torch.device("meta") if is_gpu else value
