"""The example routers in python/examples. They run in vLLM's environment, which has aiohttp and grpcio."""

import json
import re

from rig import ROOT, processes, tools, web
from rig.processes import ports, until

EXAMPLES = ROOT / "python/examples"
# Runs the unchanged example, and prints each report that ends a request.
LAUNCHER = """
import json, runpy, sys
from kvindex import _schedule, enum_name

report = _schedule.Reporter.report

def print_and_report(self, progress, **options):
    if not options["is_open"] and progress.request.plan:
        end = {
            "state": enum_name(progress, "state"),
            "has_first_token": progress.HasField("ttft_ms"),
            "cached_tokens": progress.cached_tokens,
        }
        print("END", json.dumps(end), flush=True)
    report(self, progress, **options)

_schedule.Reporter.report = print_and_report
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""


class ExampleRouter:
    """Needs `tools.VLLM`. Returns when the router listens."""

    def __init__(self, arguments, nodes, engines):
        port = next(ports)
        self.address = f"127.0.0.1:{port}"
        self.process = processes.start(
            f"own-router-{port}",
            *(tools.VLLM / "bin/python", "-B", *arguments),
            *(engine.address for engine in engines),
            *("--nodes", ",".join(node.address for node in nodes), "--port", port),
            env={"PYTHONPATH": f"{ROOT / 'python/src'}:{EXAMPLES}"},
        )
        until(
            "the router listens",
            lambda: web.send(self.address, "/").status == 404,
            process=self.process,
        )


class MatchRouter(ExampleRouter):
    def __init__(self, nodes, engines, *flags):
        super().__init__([EXAMPLES / "match_router.py", *flags], nodes, engines)


class ScheduleRouter(ExampleRouter):
    def __init__(self, node, model, engines):
        example = [EXAMPLES / "schedule_router.py", "--timeout", 60, model]
        super().__init__(["-c", LAUNCHER, *example], [node], engines)

    def ends(self, number):
        """Waits until so many attempts have ended, and returns their reports."""

        def read():
            lines = re.findall(r"^END (.*\})$", self.process.log.read_text(), re.M)
            return len(lines) >= number and list(map(json.loads, lines))

        return until(f"{number} attempts have ended", read, process=self.process)

    def states(self, number):
        return [end["state"] for end in self.ends(number)]
