"""The case in which vLLM's events make a block look cached although it is not.

A request in the report mode `full` announces its hits, which look like further copies. vLLM's lookup with these blocks
added gives the longest match that this can excuse.
"""

from unittest import mock

from vllm.v1.core.kv_cache_utils import KVCacheBlock, resolve_block_hashes


class BlindSpots:
    def __init__(self, manager):
        self._pool = pool = manager.block_pool
        # The hash and the group of each block that was announced as a hit.
        self._reported = set()
        self._find_cached = pool.get_cached_block
        self._emit_hit = pool.emit_cached_block_events
        pool.emit_cached_block_events = self._record_hit

    def exist(self):
        return bool(self._reported)

    def forget_reports(self):
        self._reported.clear()

    def added_to_cache(self):
        """Returns a context in which a lookup also finds the blocks that only look cached."""

        def looks_cached(block_hash, group):
            is_reported = (block_hash, group) in self._reported
            return is_reported or self._find_cached(block_hash, [group])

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
