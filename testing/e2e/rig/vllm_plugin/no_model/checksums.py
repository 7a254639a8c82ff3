"""The forward pass. The KV of a token is a checksum, and the next token depends on the KV of all earlier tokens.

For example, a prompt has 100 tokens, and the engine has fetched the blocks of the first 96 from a peer. The forward
pass writes the checksums of the last 4. It then adds up all 100 as they stand in the cache, and the sum selects a word.
If a fetched block is missing, in the wrong place, or computed with other weights, the sum differs, and so does the
answer. A word has 4 bits, so a wrong answer of 8 tokens equals the right one once in 2^32 cases.
"""

import zlib
from dataclasses import dataclass

import numpy as np

# Words of three letters in the model's vocabulary, such as " the". A response is then tokenized as it was sampled, so
# that the next turn can hit it.
WORDS = 260, 284, 327, 359, 346, 416, 441, 436, 553, 564, 511, 582, 722, 725, 638, 624
# The odd multiplier of Fibonacci hashing.
GOLDEN_RATIO = np.uint64(0x9E3779B97F4A7C15)


@dataclass
class Layer:
    # The cache as 64-bit numbers, by block and by token of the block.
    kv: np.ndarray
    # The number of last tokens that the layer reads; None for all.
    window: int | None


class Sequence:
    """A request in the worker, from vLLM's `NewRequestData`. `weights` is a text that stands for the model's weights."""

    def __init__(self, request, weights, layers):
        self.layers = layers
        self.blocks = [list(blocks) for blocks in request.block_ids]
        self.inputs = list(request.prefill_token_ids)
        # All images have the same token ids.
        for image in request.mm_features or ():
            self.inputs[image.mm_position.offset] = checksum(image.identifier)
        adapter = request.lora_request.lora_path if request.lora_request else ""
        self.weights = np.uint64(checksum(weights + adapter))
        # The sum of the first tokens is kept, so that a step's time does not grow with the context.
        self.summed_tokens = 0
        self.sum = 0

    def add_blocks(self, new_blocks):
        for blocks, new in zip(self.blocks, new_blocks, strict=True):
            blocks += new

    def forward(self, start, end):
        """Writes the KV of these positions. Returns a list with the next token, or an empty one within the prompt."""
        positions = np.arange(start, end, dtype=np.uint64)
        inputs = np.array(self.inputs[start:end], np.uint64)
        values = mix(mix(positions + self.weights) + inputs)
        for layer, blocks in zip(self.layers, self.blocks, strict=True):
            layer.kv[slots(layer, blocks, start, end)] = values[:, None]
        if end < len(self.inputs):
            return []
        word = WORDS[checksum(str(self.attend(end))) % len(WORDS)]
        self.inputs.append(word)
        return [word]

    def attend(self, end):
        """Returns the sum of the cached KV that the layers read for the token at `end`."""
        in_windows = 0
        for layer, blocks in zip(self.layers, self.blocks, strict=True):
            if layer.window:
                in_windows += read(layer, blocks, max(end - layer.window, 0), end)
            else:
                self.sum += read(layer, blocks, self.summed_tokens, end)
        self.summed_tokens = end
        return (self.sum + in_windows) % 2**64


def slots(layer, blocks, start, end):
    """Returns the index into `layer.kv` for these positions of a sequence."""
    block_size = layer.kv.shape[1]
    first = start // block_size
    used = np.array(blocks[first : (end - 1) // block_size + 1])
    numbers, offsets = np.divmod(np.arange(start, end), block_size)
    return used[numbers - first], offsets


def read(layer, blocks, start, end):
    return int(layer.kv[slots(layer, blocks, start, end)].sum())


def mix(values):
    product = values * GOLDEN_RATIO
    return product ^ (product >> np.uint64(32))


def checksum(text):
    return zlib.crc32(text.encode())
