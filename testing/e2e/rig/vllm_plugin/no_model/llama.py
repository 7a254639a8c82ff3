"""A worker with a real forward pass: a small Llama model in plain PyTorch, with its KV in the blocks that vLLM assigns.

It samples greedily, and never a special token, so that each token of an answer has text. A server computes a few hundred
prompt tokens a second on one core.
"""

import json
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch.nn import functional

from no_model.worker import NoModelWorker

# SmolLM2's special tokens have the ids below this.
FIRST_TEXT_TOKEN = 17


@dataclass
class Chunk:
    """The part of a sequence that one step computes."""

    tokens: list
    # The cache slots of all tokens of the sequence so far. The last ones are for `tokens`.
    slots: torch.Tensor

    @property
    def positions(self):
        return torch.arange(len(self.slots) - len(self.tokens), len(self.slots))


class Llama:
    """Follows `modeling_llama.py` of transformers, for a model whose embeddings are also its output layer."""

    def __init__(self, folder, slots):
        config = json.loads((folder / "config.json").read_text())
        stored = load_file(folder / "model.safetensors")
        self.weights = {name: weight.float() for name, weight in stored.items()}
        self.epsilon = config["rms_norm_eps"]
        self.head_size = config["hidden_size"] // config["num_attention_heads"]
        exponents = torch.arange(0, self.head_size, 2) / self.head_size
        self.frequencies = config["rope_theta"] ** -exponents
        layers = config["num_hidden_layers"]
        shape = layers, slots, config["num_key_value_heads"], self.head_size
        self.keys = torch.empty(shape)
        self.values = torch.empty(shape)

    @torch.inference_mode()
    def next_tokens(self, chunks):
        """Computes the chunks of one step together, and returns the token that follows each."""
        tokens = [token for chunk in chunks for token in chunk.tokens]
        hidden = self.weights["model.embed_tokens.weight"][torch.tensor(tokens)]
        for layer in range(len(self.keys)):
            hidden = hidden + self.attention(hidden, layer, chunks)
            hidden = hidden + self.feed_forward(hidden, layer)
        ends = torch.tensor([len(chunk.tokens) for chunk in chunks]).cumsum(0)
        logits = self.linear(self.norm(hidden[ends - 1], "norm"), "embed_tokens")
        best = logits[:, FIRST_TEXT_TOKEN:].argmax(dim=1)
        return (best + FIRST_TEXT_TOKEN).tolist()

    def attention(self, hidden, layer, chunks):
        hidden = self.norm(hidden, f"layers.{layer}.input_layernorm")

        def heads(name):
            projected = self.linear(hidden, f"layers.{layer}.self_attn.{name}")
            return projected.unflatten(1, (-1, self.head_size))

        positions = torch.cat([chunk.positions for chunk in chunks])
        new_slots = torch.cat([chunk.slots[chunk.positions] for chunk in chunks])
        self.keys[layer, new_slots] = self.rotate(heads("k_proj"), positions)
        self.values[layer, new_slots] = heads("v_proj")
        queries = self.rotate(heads("q_proj"), positions)
        by_chunk = queries.split([len(chunk.tokens) for chunk in chunks])
        attended = [
            self.attend(own_queries, layer, chunk)
            for own_queries, chunk in zip(by_chunk, chunks, strict=True)
        ]
        return self.linear(torch.cat(attended), f"layers.{layer}.self_attn.o_proj")

    def attend(self, queries, layer, chunk):
        """Reads the KV of the whole sequence from the cache, whichever request has written it."""
        inputs = queries, self.keys[layer, chunk.slots], self.values[layer, chunk.slots]
        is_visible = chunk.positions[:, None] >= torch.arange(len(chunk.slots))
        by_head = (tensor.transpose(0, 1)[None] for tensor in inputs)
        result = functional.scaled_dot_product_attention(
            *by_head, is_visible, enable_gqa=True
        )
        return result[0].transpose(0, 1).flatten(1)

    def feed_forward(self, hidden, layer):
        hidden = self.norm(hidden, f"layers.{layer}.post_attention_layernorm")
        gate = functional.silu(self.linear(hidden, f"layers.{layer}.mlp.gate_proj"))
        widened = self.linear(hidden, f"layers.{layer}.mlp.up_proj")
        return self.linear(gate * widened, f"layers.{layer}.mlp.down_proj")

    def rotate(self, heads, positions):
        """Applies the rotary position embedding."""
        angles = positions[:, None, None] * self.frequencies
        cos, sin = angles.cos(), angles.sin()
        low, high = heads.chunk(2, dim=-1)
        return torch.cat([low * cos - high * sin, high * cos + low * sin], dim=-1)

    def norm(self, hidden, name):
        weight = self.weights[f"model.{name}.weight"]
        return functional.rms_norm(hidden, weight.shape, weight, self.epsilon)

    def linear(self, hidden, name):
        return functional.linear(hidden, self.weights[f"model.{name}.weight"])


@dataclass
class TokenSequence:
    """A request's prompt with its answer so far, and its blocks."""

    tokens: list
    blocks: list

    def chunk(self, start, end, block_size):
        first_slots = torch.tensor(self.blocks)[:, None] * block_size
        slots = (first_slots + torch.arange(block_size)).flatten()
        return Chunk(self.tokens[start:end], slots[:end])

    def add_blocks(self, blocks_by_group):
        self.blocks += blocks_by_group[0]


class LlamaWorker(NoModelWorker):
    def initialize_from_config(self, config):
        super().initialize_from_config(config)
        slots = config.num_blocks * self.cache_config.block_size
        self.llama = Llama(Path(self.model_config.model), slots)
        self.step_seconds = 0

    def new_sequence(self, request):
        tokens = list(request.prefill_token_ids)
        return TokenSequence(tokens, list(request.block_ids[0]))

    def compute(self, ranges):
        if not ranges:
            return []
        block_size = self.cache_config.block_size
        chunks = [sequence.chunk(*span, block_size) for sequence, *span in ranges]
        following = self.llama.next_tokens(chunks)
        sampled = []
        for (sequence, _, end), token in zip(ranges, following, strict=True):
            # Within a prompt, the next token is given.
            sampled.append([token] if end == len(sequence.tokens) else [])
            sequence.tokens += sampled[-1]
        return sampled
