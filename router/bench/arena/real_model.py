"""Runs `kvindex bench` on two vLLM servers that compute SmolLM2-135M-Instruct, on one core each. Takes three minutes.

KVINDEX_BIN=target/release/kvindex testing/e2e/python -m router.bench.arena.real_model > router/bench/arena/results/real-model.txt

Further arguments go to `kvindex bench`.
"""

import sys

from rig import KVINDEX, processes, tools
from rig.engines import VllmWithModel

# A step then takes about a second. A longer one would keep the next turns of other conversations waiting.
STEP_TOKENS = 256


def main():
    for tool in tools.VLLM, tools.MODEL_WEIGHTS:
        tool.install()
    processes.isolate_network()
    with processes.scope("real-model"):
        flags = "--max-num-batched-tokens", STEP_TOKENS
        engines = [VllmWithModel(*flags) for _ in range(2)]
        addresses = [engine.wait_until_ready().address for engine in engines]
        finished = processes.run(
            KVINDEX, "bench", *addresses, *sys.argv[1:], timeout=None
        )
    print(finished.stdout, end="")


if __name__ == "__main__":
    main()
