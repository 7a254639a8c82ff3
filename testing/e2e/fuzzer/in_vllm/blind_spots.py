"""The two cases in which vLLM's events make a block look cached although it is not.

- A request in the report mode `full` has announced the block as a hit, which looks like a further copy.
- The block is a small one of a window, and the last small block within its full-attention block looks cached.

vLLM's lookup with these blocks added gives the longest match that the two cases can excuse.
"""

from unittest import mock

from vllm.v1.core.kv_cache_utils import KVCacheBlock, resolve_block_hashes
from vllm.v1.core.single_type_kv_cache_manager import SlidingWindowManager


class BlindSpots:
    def __init__(self, manager, full_block):
        self._pool = pool = manager.block_pool
        self._hashes_per_unit = max(full_block // pool.hash_block_size, 1)
        self._small_windows = {
            group.kv_cache_group_id
            for group in manager.coordinator.single_type_managers
            if isinstance(group, SlidingWindowManager) and group.block_size < full_block
        }
        # The hash and the group of each block that was announced as a hit.
        self._reported = set()
        self._find_cached = pool.get_cached_block
        self._emit_hit = pool.emit_cached_block_events
        pool.emit_cached_block_events = self._record_hit

    def exist(self):
        return bool(self._small_windows or self._reported)

    def forget_reports(self):
        self._reported.clear()

    def added_to_cache(self, request):
        """Returns a context in which a lookup for `request` also finds the blocks that only look cached."""
        hashes = request.block_hashes
        size = self._hashes_per_unit
        ends = range(size - 1, len(hashes), size)
        last_in_unit = {
            hashes[end - back]: hashes[end] for end in ends for back in range(size)
        }

        def looks_cached(block_hash, group):
            candidates = [block_hash]
            if group in self._small_windows:
                candidates.append(last_in_unit.get(block_hash, block_hash))
            return any(
                (each, group) in self._reported or self._find_cached(each, [group])
                for each in candidates
            )

        def find(block_hash, groups):
            if all(looks_cached(block_hash, group) for group in groups):
                return [KVCacheBlock(block_id=0) for _ in groups]
            return None

        return mock.patch.object(self._pool, "get_cached_block", find)

    def _record_hit(self, request, blocks, block_size, group):
        hashes = resolve_block_hashes(
            request.block_hashes, self._pool.hash_block_size, block_size
        )
        self._reported.update((hashes[at], group) for at in range(blocks))
        self._emit_hit(request, blocks, block_size, group)
