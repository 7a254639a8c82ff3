"""The example python/examples/router.py. It runs in vLLM's environment, which has aiohttp and grpcio."""

import json
import re

from rig import ROOT, processes, tools, web
from rig.processes import ports, until

EXAMPLE = ROOT / "python/examples/router.py"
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


class OwnRouter:
    """Needs `tools.VLLM`. Returns when the router listens."""

    def __init__(self, node, model, engines):
        port = next(ports)
        self.address = f"127.0.0.1:{port}"
        self.process = processes.start(
            f"own-router-{port}",
            *(tools.VLLM / "bin/python", "-B", "-c", LAUNCHER, EXAMPLE, model),
            *(engine.address for engine in engines),
            *("--node", node.address, "--port", port, "--timeout", 60),
            env={"PYTHONPATH": ROOT / "python/src"},
        )
        until(
            "the router listens",
            lambda: web.send(self.address, "/").status == 404,
            process=self.process,
        )

    def ends(self, number):
        """Waits until so many attempts have ended, and returns their reports."""

        def read():
            lines = re.findall(r"^END (.*\})$", self.process.log.read_text(), re.M)
            return len(lines) >= number and list(map(json.loads, lines))

        return until(f"{number} attempts have ended", read, process=self.process)

    def states(self, number):
        return [end["state"] for end in self.ends(number)]
