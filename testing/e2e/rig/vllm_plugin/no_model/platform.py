"""Tells vLLM which worker to use, and answers what the KV connectors ask of a platform."""

import os
from pathlib import Path

from vllm.platforms.interface import Platform, PlatformEnum


class NoModelPlatform(Platform):
    _enum = PlatformEnum.OOT
    device_name = "cpu"
    device_type = "cpu"
    dist_backend = "gloo"
    device_control_env_var = "NO_MODEL_VISIBLE_DEVICES"

    @classmethod
    def check_and_update_config(cls, config):
        if "NO_MODEL_LAYOUT" in os.environ:
            from no_model import layouts

            layouts.configure_server(config)
            return
        has_weights = Path(config.model_config.model, "model.safetensors").exists()
        worker = "llama.LlamaWorker" if has_weights else "worker.NoModelWorker"
        config.parallel_config.worker_cls = f"no_model.{worker}"

    @classmethod
    def get_device_name(cls, device_id=0):
        return "cpu"

    @classmethod
    def import_kernels(cls):
        pass

    @classmethod
    def is_pin_memory_available(cls):
        return False

    @classmethod
    def support_hybrid_kv_cache(cls):
        return True

    @classmethod
    def get_attn_backend_cls(cls, *_, **__):
        return "no_model.worker.NoModelBackend"

    @classmethod
    def set_device(cls, device):
        pass

    @classmethod
    def discover_numa_topology(cls):
        return []
