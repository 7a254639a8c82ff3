"""A worker that computes nothing and always samples the same word. NO_MODEL_WINDOW adds a sliding-window layer."""

import os
import time

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingWorkerMetadata,
)
from vllm.v1.core.single_type_kv_cache_manager import (
    FullAttentionManager,
    SlidingWindowManager,
)
from vllm.v1.kv_cache_interface import AttentionSpec
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.worker.worker_base import CompilationTimes, WorkerBase

# " the" in the model's vocabulary. A response is then tokenized as it was sampled, so that the next turn can hit it.
WORD = 260
# Leaves a client time to abort a response.
STEP_SECONDS = 0.001


class NoModelWorker(WorkerBase):
    def init_device(self):
        self.prompt_lengths = {}
        self.output = None
        self.step_seconds = STEP_SECONDS
        self.token_seconds = 0.0

    def set_step_seconds(self, seconds):
        """Sets the time that a step takes besides its tokens. Called like `set_token_seconds`."""
        self.step_seconds = float(seconds)

    def set_token_seconds(self, seconds):
        """Sets the time to compute a token. Tests call it through vLLM's `/collective_rpc`."""
        self.token_seconds = float(seconds)

    def get_kv_cache_layer_configs(self):
        spec = AttentionSpec(
            block_size=self.cache_config.block_size,
            num_kv_heads=1,
            head_size=8,
            dtype=torch.float16,
        )
        layers = {"layers.0.attn": FullAttentionManager.layer_config(spec)}
        if window := os.environ.get("NO_MODEL_WINDOW"):
            layers["layers.1.attn"] = SlidingWindowManager.layer_config(
                spec, sliding_window=int(window)
            )
        return layers

    def execute_model(self, step):
        """Returns the output of an empty step. For other steps, vLLM calls `sample_tokens` next."""
        self.output = ModelRunnerOutput(
            req_ids=list(step.num_scheduled_tokens), sampled_token_ids=self.sample(step)
        )
        if step.kv_connector_metadata:
            self.output.kv_connector_output = finish_transfers(
                step.kv_connector_metadata
            )
        if not step.num_scheduled_tokens:
            return self.output
        tokens = step.total_num_scheduled_tokens
        time.sleep(self.step_seconds + self.token_seconds * tokens)
        return None

    def sample(self, step):
        """Returns a token for each request whose prompt is complete after this step."""
        for request in step.finished_req_ids:
            self.prompt_lengths.pop(request, None)
        running = step.scheduled_cached_reqs
        computed = dict(zip(running.req_ids, running.num_computed_tokens, strict=True))
        for request in step.scheduled_new_reqs:
            self.prompt_lengths[request.req_id] = len(request.prefill_token_ids)
            computed[request.req_id] = request.num_computed_tokens
        return [
            [WORD] if computed[request] + tokens >= self.prompt_lengths[request] else []
            for request, tokens in step.num_scheduled_tokens.items()
        ]

    def sample_tokens(self, grammar):
        return self.output

    def get_supported_tasks(self):
        return ("generate",)

    def get_supported_kv_cache_layouts(self):
        return ["LBNHC"]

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
    load_model = initialize_from_config = update_max_model_len = reset_encoder_cache = (
        ignore
    )
    execute_dummy_batch = probe_forward = get_kv_connector_handshake_metadata = ignore


def finish_transfers(jobs):
    """Reports the copies of the `OffloadingConnector` as done."""
    completed = dict.fromkeys([*jobs.load_jobs, *jobs.store_jobs], 1)
    return KVConnectorOutput(
        finished_recving={
            job.req_id for job in jobs.load_jobs.values() if not job.sync
        },
        kv_connector_worker_meta=OffloadingWorkerMetadata(completed_jobs=completed)
        if completed
        else None,
    )
