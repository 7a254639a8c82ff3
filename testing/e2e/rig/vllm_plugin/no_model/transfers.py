"""The worker's half of the KV connectors. Each class has a method to call before a step, and one to call after it."""

import importlib.util
import mmap
import os
from pathlib import Path

import numpy as np
import torch
from vllm.config import set_current_vllm_config
from vllm.distributed import (
    ensure_model_parallel_initialized,
    init_distributed_environment,
)
from vllm.distributed.kv_transfer import (
    ensure_kv_transfer_initialized,
    get_kv_transfer_group,
)
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingWorkerMetadata,
)
from vllm.forward_context import get_forward_context, set_forward_context
from vllm.v1.outputs import KVConnectorOutput

# How long NIXL's progress thread sleeps. By default it takes a whole core.
NIXL_SLEEP_MICROSECONDS = 10_000


class HostCopies:
    """Copies blocks between device and host tier for the `OffloadingConnector`, whose own copies need a GPU.

    Transfers between the host tiers of two engines are vLLM's own.
    """

    def __init__(self, config, kv):
        let_nixl_sleep()
        self.device = kv.reshape(len(kv), -1)
        self.config = config.kv_transfer_config
        self.host = None

    def open_host_tier(self):
        """Returns the host tier by block. vLLM starts each of its blocks at a page."""
        options = self.config.kv_connector_extra_config
        if options.get("spec_name") == "TieringOffloadingSpec":
            path = Path(f"/dev/shm/vllm_offload_{self.config.engine_id}.mmap")
            memory = np.memmap(path, np.uint64)
            # A killed engine would leave the file behind.
            os.unlink(path)
        else:
            memory = np.zeros(options["cpu_bytes_to_use"] // 8, np.uint64)
        pages = -(-self.device[0].nbytes // mmap.PAGESIZE)
        blocks = memory.reshape(-1, pages * mmap.PAGESIZE // 8)
        return blocks[:, : self.device.shape[1]]

    def before_step(self, step):
        # vLLM's scheduler creates the host tier after the worker has started.
        if self.host is None:
            self.host = self.open_host_tier()
        jobs = step.kv_connector_metadata
        # This step overwrites the blocks of the flushed jobs.
        self.store(jobs, jobs.store_jobs.keys() & (jobs.jobs_to_flush or set()))
        for job in jobs.load_jobs.values():
            self.device[job.dst_spec.block_ids] = self.host[job.src_spec.block_ids]

    def after_step(self, step):
        jobs = step.kv_connector_metadata
        self.store(jobs, jobs.store_jobs.keys() - (jobs.jobs_to_flush or set()))
        output = KVConnectorOutput()
        loads = jobs.load_jobs.values()
        output.finished_recving = {job.req_id for job in loads if not job.sync}
        if completed := dict.fromkeys([*jobs.load_jobs, *jobs.store_jobs], 1):
            output.kv_connector_worker_meta = OffloadingWorkerMetadata(completed)
        return output

    def store(self, jobs, job_ids):
        for job_id in job_ids:
            job = jobs.store_jobs[job_id]
            self.host[job.dst_spec.block_ids] = self.device[job.src_spec.block_ids]

    def handshake(self):
        return None


class DeviceTransfers:
    """Calls a connector that moves blocks between two devices, in the order in which vLLM's GPU worker does."""

    def __init__(self, worker, cache_config, caches):
        let_nixl_sleep()
        # Mooncake's connector asks for the current GPU.
        torch.accelerator.current_device_index = lambda: 0
        self.config = worker.vllm_config
        with set_current_vllm_config(self.config):
            init_distributed_environment(
                1, 0, worker.distributed_init_method, 0, "gloo"
            )
            ensure_model_parallel_initialized(1, 1)
            ensure_kv_transfer_initialized(self.config, cache_config)
            self.connector = get_kv_transfer_group()
            self.connector.register_kv_caches(caches)

    def before_step(self, step):
        self.connector.handle_preemptions(step.kv_connector_metadata)
        self.connector.bind_connector_metadata(step.kv_connector_metadata)
        with set_forward_context(None, self.config):
            self.connector.start_load_kv(get_forward_context())

    def after_step(self, step):
        self.connector.finish_forward()
        self.connector.wait_for_save()
        results = self.connector.get_transfer_results(step.finished_req_ids)
        output = KVConnectorOutput(
            finished_sending=results.finished_sending,
            finished_recving=results.finished_recving,
            failed_recving=results.failed_recving,
            invalid_block_ids=self.connector.get_block_ids_with_load_errors(),
            kv_connector_stats=self.connector.get_kv_connector_stats(),
            kv_connector_worker_meta=self.connector.build_connector_worker_meta(),
        )
        self.connector.clear_connector_metadata()
        return output

    def handshake(self):
        """Returns what peers need in order to connect, by pipeline stage and tensor-parallel rank."""
        metadata = self.connector.get_handshake_metadata()
        return metadata and {(0, 0): metadata}


def let_nixl_sleep():
    if not importlib.util.find_spec("nixl"):
        return
    from nixl import _bindings

    create_agent = _bindings.nixlAgent

    def create_sleeping_agent(name, config):
        config.pthrDelay = NIXL_SLEEP_MICROSECONDS
        return create_agent(name, config)

    _bindings.nixlAgent = create_sleeping_agent
