"""The program that runs scenarios in SGLang, for the player.

SGLang keeps its settings in global variables, so each scenario runs in a forked child. The children share the imports.
"""

import gc
import multiprocessing
import os
import signal
import sys
import tempfile
import traceback
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from types import ModuleType

from fuzzer.scenario import Scenario
from fuzzer.trace import Trace
from fuzzer.tracer import Tracer, serve, take_standard_output

# A scenario takes a few seconds. After this time, its child is ended.
TIMEOUT_SECONDS = 600


def import_sglang() -> None:
    # On a plain CPU, SGLang imports this name and never calls it.
    operators = ModuleType("vllm._custom_ops")
    vars(operators)["rotary_embedding"] = None
    sys.modules |= {"vllm": ModuleType("vllm"), operators.__name__: operators}

    os.environ["SGLANG_EXTERNAL_MODEL_PACKAGE"] = "fuzzer.in_sglang.models"

    import sglang.srt.models.registry  # noqa: F401
    from sglang.srt.mem_cache.cpp_utils.native_hash import ensure_native_hash

    from fuzzer.in_sglang import engine, no_gpu  # noqa: F401

    no_gpu.install()
    ensure_native_hash()
    # A child's garbage collector would otherwise visit, and thereby copy, all imported objects.
    gc.freeze()


def trace_scenario(scenario: Scenario, model: str, folder: Path) -> Trace:
    from fuzzer.in_sglang.engine import Engine

    signal.alarm(TIMEOUT_SECONDS)
    try:
        engine = Engine(scenario, folder, model)
        steps = Tracer(scenario, engine).run()
        return Trace(steps, routes=engine.routes(), publisher_id=engine.publisher_id)
    except Exception:
        return Trace([], engine_error=traceback.format_exc(limit=-3))


def trace_in_child(scenario: Scenario, model: str) -> Trace:
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child,
    ):
        try:
            return child.submit(trace_scenario, scenario, model, Path(folder)).result()
        except BrokenProcessPool:
            return Trace([], engine_error="SGLang's process has crashed or timed out")


def main() -> None:
    traces = take_standard_output()
    import_sglang()
    serve(trace_in_child, traces)


if __name__ == "__main__":
    main()
