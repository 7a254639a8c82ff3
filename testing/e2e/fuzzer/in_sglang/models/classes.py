"""The model classes of the three kinds of caches. SGLang builds their layers, but they never run."""

import torch
from sglang.srt.models.llama import LlamaForCausalLM
from sglang.srt.models.olmo2 import Olmo2ForCausalLM


class Qwen3NextForCausalLM(torch.nn.Module):  # type: ignore[misc]
    """Has no layers, because SGLang's need an accelerator. SGLang sizes the pools from the configuration alone."""

    def __init__(self, config: object, **_: object) -> None:
        super().__init__()
        self.config = config


EntryClass = [LlamaForCausalLM, Olmo2ForCausalLM, Qwen3NextForCausalLM]
