"""Writes a Llama of one layer to the given path. Runs in the Python of `tools.LLAMA_CPP`."""

import sys

import gguf
import numpy

WIDTH = 32
SPECIAL_TOKENS = ["<unk>", "<s>", "</s>"]

writer = gguf.GGUFWriter(sys.argv[1], "llama")
writer.add_context_length(32_768)
writer.add_embedding_length(WIDTH)
writer.add_feed_forward_length(WIDTH)
writer.add_block_count(1)
writer.add_head_count(1)
writer.add_layer_norm_rms_eps(1e-5)

tokens = [*SPECIAL_TOKENS, *(f"<0x{byte:02X}>" for byte in range(256))]
types = [gguf.TokenType.CONTROL] * len(SPECIAL_TOKENS) + [gguf.TokenType.BYTE] * 256
writer.add_tokenizer_model("llama")
writer.add_token_list(tokens)
writer.add_token_types(types)

output = numpy.zeros((len(tokens), WIDTH), numpy.float32)
output[len(SPECIAL_TOKENS) + ord("a")] = 1
writer.add_tensor("output.weight", output)
writer.add_tensor("token_embd.weight", numpy.ones_like(output))
for name in "output_norm", "blk.0.attn_norm", "blk.0.ffn_norm":
    writer.add_tensor(f"{name}.weight", numpy.ones(WIDTH, numpy.float32))
for name in "attn_q attn_k attn_v attn_output ffn_gate ffn_up ffn_down".split():
    writer.add_tensor(
        f"blk.0.{name}.weight", numpy.zeros((WIDTH, WIDTH), numpy.float32)
    )

writer.write_header_to_file()
writer.write_kv_data_to_file()
writer.write_tensors_to_file()
writer.close()
