"""The program that runs scenarios in vLLM, for the player."""

import logging
import traceback

from fuzzer.scenario import Scenario
from fuzzer.trace import Trace
from fuzzer.tracer import Tracer, serve, take_standard_output


def main() -> None:
    traces = take_standard_output()
    from fuzzer.in_vllm.engine import Engine

    def trace_scenario(scenario: Scenario, model: str) -> Trace:
        try:
            engine = Engine(scenario)
            steps = Tracer(scenario, engine).run()
            trace = Trace(steps, routes=engine.routes(model))
            engine.close()
        except Exception:
            return Trace([], engine_error=traceback.format_exc(limit=-3))
        return trace

    logging.disable(logging.WARNING)
    serve(trace_scenario, traces)


if __name__ == "__main__":
    main()
