"""A worker whose KV cache holds checksums. NO_MODEL_WINDOW adds a sliding-window layer."""

import os
import time

import numpy as np
import torch
from vllm.v1.attention.backend import AttentionBackend
from vllm.v1.core.single_type_kv_cache_manager import (
    FullAttentionManager,
    SlidingWindowManager,
)
from vllm.v1.kv_cache_interface import AttentionSpec
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker.utils import allocate_kv_cache
from vllm.v1.worker.worker_base import CompilationTimes, WorkerBase

from no_model.checksums import Layer, Sequence
from no_model.transfers import DeviceTransfers, HostCopies

FULL_LAYER = "layers.0.attn"
WINDOW_LAYER = "layers.1.attn"
WINDOW = int(os.environ.get("NO_MODEL_WINDOW", 0))
# Leaves a client time to abort a response.
STEP_SECONDS = 0.001
# Keeps the layers' memory alive after LMCache has moved the tensors into shared memory.
ALLOCATIONS = []


class NoModelBackend(AttentionBackend):
    """A KV connector compares the name with that of its peer."""

    get_name = staticmethod(lambda: "CPU_ATTN")
    get_impl_cls = get_builder_cls = staticmethod(lambda: None)


class NoModelWorker(WorkerBase):
    def init_device(self):
        model = self.model_config
        self.weights = f"{model.model} {model.revision} {model.dtype}"
        self.sequences = {}
        self.last_sequence = None
        self.transfers = None
        self.output = None
        self.step_seconds = STEP_SECONDS
        self.token_seconds = 0.0

    def set_step_seconds(self, seconds):
        """Sets the time that a step takes besides its tokens. Called like `set_token_seconds`."""
        self.step_seconds = float(seconds)

    def set_token_seconds(self, seconds):
        """Sets the time to compute a token. Tests call it through vLLM's `/collective_rpc`."""
        self.token_seconds = float(seconds)

    def erase_block(self, position):
        """Erases the block of the last request that has the token at this position. vLLM still takes it for cached."""
        block = int(position) // self.cache_config.block_size
        self.layers[0].kv[self.last_sequence.blocks[0][block]] = 0

    def get_kv_cache_layer_configs(self):
        spec = AttentionSpec(
            block_size=self.cache_config.block_size,
            num_kv_heads=1,
            head_size=8,
            dtype=torch.float16,
        )
        layers = {FULL_LAYER: FullAttentionManager.layer_config(spec)}
        if WINDOW:
            layers[WINDOW_LAYER] = SlidingWindowManager.layer_config(
                spec, sliding_window=WINDOW
            )
        return layers

    def initialize_from_config(self, config):
        self.cache_config.num_gpu_blocks = config.num_blocks
        self.cache_config.hash_block_size = config.hash_block_size
        layout = self.cache_config.get_resolved_kv_cache_layout()
        caches = allocate_kv_cache(
            config, torch.device("cpu"), layout, allocate=untouched_memory
        )
        shape = config.num_blocks, self.cache_config.block_size, -1
        self.layers = []
        for group in config.kv_cache_groups:
            (name,) = group.layer_names
            kv = caches[name].numpy().view(np.uint64).reshape(shape, copy=False)
            self.layers.append(Layer(kv, WINDOW if name == WINDOW_LAYER else None))
        transfer = self.vllm_config.kv_transfer_config
        if transfer and transfer.kv_connector == "OffloadingConnector":
            # The layers of all groups share their memory.
            self.transfers = HostCopies(self.vllm_config, self.layers[0].kv)
        elif transfer:
            self.transfers = DeviceTransfers(self, config, caches)

    def execute_model(self, step):
        """Returns the output of an empty step. For other steps, vLLM calls `sample_tokens` next."""
        if self.transfers:
            self.transfers.before_step(step)
        self.output = ModelRunnerOutput(
            req_ids=list(step.num_scheduled_tokens),
            sampled_token_ids=self.forward(step),
        )
        if tokens := step.total_num_scheduled_tokens:
            time.sleep(self.step_seconds + self.token_seconds * tokens)
        if self.transfers:
            self.output.kv_connector_output = self.transfers.after_step(step)
        return None if tokens else self.output

    def forward(self, step):
        """Returns a token for each request whose prompt is complete after this step."""
        for request in step.finished_req_ids:
            self.sequences.pop(request, None)
        running = step.scheduled_cached_reqs
        computed = dict(zip(running.req_ids, running.num_computed_tokens, strict=True))
        for request, blocks in zip(running.req_ids, running.new_block_ids, strict=True):
            if blocks:
                self.sequences[request].add_blocks(blocks)
        for request in step.scheduled_new_reqs:
            self.last_sequence = self.new_sequence(request)
            self.sequences[request.req_id] = self.last_sequence
            computed[request.req_id] = request.num_computed_tokens
        ranges = [
            (self.sequences[request], computed[request], computed[request] + tokens)
            for request, tokens in step.num_scheduled_tokens.items()
        ]
        return self.compute(ranges)

    def new_sequence(self, request):
        return Sequence(request, self.weights, self.layers)

    def compute(self, ranges):
        """Each of `ranges` has a sequence, and the start and the end of its positions in this step."""
        return [sequence.forward(start, end) for sequence, start, end in ranges]

    def get_kv_connector_handshake_metadata(self):
        return self.transfers and self.transfers.handshake()

    def sample_tokens(self, grammar):
        return self.output

    def get_supported_tasks(self):
        return ("generate",)

    def get_supported_kv_cache_layouts(self):
        return ["LBHNC"]

    def determine_available_memory(self):
        return 1 << 30

    def compile_or_warm_up_model(self):
        return CompilationTimes(0.0, 0.0)

    def list_loras(self):
        return set()

    def succeed(self, *_):
        return True

    def ignore(self, *_, **__):
        pass

    add_lora = remove_lora = pin_lora = succeed
    load_model = update_max_model_len = reset_encoder_cache = ignore
    execute_dummy_batch = probe_forward = ignore


def untouched_memory(size):
    """Returns zeroed bytes that cost neither time nor memory before their first use."""
    ALLOCATIONS.append(np.zeros(size, np.int8))
    return torch.from_numpy(ALLOCATIONS[-1])
