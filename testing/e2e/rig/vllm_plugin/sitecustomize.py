"""Python runs this file first. NO_MODEL_PACKAGES names a folder with the libraries of a KV connector."""

import ctypes
import os
import sys
from pathlib import Path

if packages := os.environ.get("NO_MODEL_PACKAGES"):
    # Last, so that vLLM keeps the locked versions of the packages that both have.
    sys.path.append(packages)
    # NIXL crashes if the protobuf of conda-forge's PyTorch is loaded before its own.
    nixl = Path(packages, ".nixl_cu12.mesonpy.libs")
    if nixl.exists():
        ctypes.CDLL(nixl / "libnixl.so")
        ctypes.CDLL(nixl / "plugins/libplugin_UCX.so")

if os.environ.get("NO_MODEL_CUDA_EVENTS"):
    # The connector to Mooncake's store waits for a CUDA event before it reads a block. A CPU has written it already.
    from unittest.mock import Mock

    import torch

    torch.cuda.Event = Mock

if packages := os.environ.get("NO_MODEL_FASTOKENS"):
    # This is what VLLM_USE_FASTOKENS=1 does. But vLLM 0.36 first asks for fastokens 0.3.6, and PyPI had only 0.3.5.
    sys.path.append(packages)
    import fastokens

    fastokens.patch_transformers()
