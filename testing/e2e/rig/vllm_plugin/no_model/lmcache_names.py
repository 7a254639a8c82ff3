"""Lets LMCache 0.5.7 run in vLLM 0.36. Its chunks, hashes, lookups, evictions and events remain its own."""

from vllm.v1 import kv_cache_interface
from vllm.v1.core.sched.output import CachedRequestData


def restore():
    """Restores the three names that LMCache uses and vLLM has removed."""
    kv_cache_interface.get_kv_cache_spec_kind = lambda _: (
        kv_cache_interface.KVCacheSpecKind.FULL_ATTENTION
    )
    kv_cache_interface.KVCacheGroup.kv_cache_spec = property(
        lambda group: next(iter(group.kv_cache_specs.values()))
    )
    CachedRequestData.resumed_req_ids = frozenset()
