"""The fuzzer's command line: `testing/e2e/python -m fuzzer --help`."""

import argparse
import json
import subprocess
import sys

from fuzzer import shrink, verdict
from fuzzer.player import ENGINE_TOOLS, Player, vllm_python
from fuzzer.scenario import draw
from rig import KVINDEX, processes

# An engine fails in a few scenarios by itself. If it fails in more than this share, the fuzzer needs repairs.
MAX_ENGINE_ERRORS = 0.03


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="testing/e2e/python -m fuzzer",
        description=f"Compares the matches of {KVINDEX} with an engine's own. KVINDEX_BIN names another binary.",
    )
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help="play seeds, and print those that fail")
    run.add_argument("seed", type=int, help="the first seed")
    run.add_argument("--seeds", type=int, default=1, help="the number of seeds")
    shrinking = commands.add_parser("shrink", help="simplify a seed that fails")
    shrinking.add_argument("seed", type=int)
    for command in run, shrinking:
        command.add_argument(
            "--engine",
            choices=ENGINE_TOOLS,
            default="vllm",
            help="the engine whose scheduler judges (default: vllm)",
        )
        command.add_argument(
            "--set",
            type=override,
            action="append",
            default=[],
            metavar="NAME=VALUE",
            help="replace a drawn setting: `layout`, `lookahead`, or a field of `Scenario` with its value as JSON",
        )
    plan = commands.add_parser("plan", help="renew the layouts in deployments.json")
    plan.set_defaults(engine="vllm")
    plan.add_argument("configs", help="the folder with the models' configurations")
    plan.add_argument("names", nargs="*", help="only the deployments with these names")
    return parser.parse_args()


def override(text):
    name, _, value = text.partition("=")
    try:
        return name, json.loads(value)
    except json.JSONDecodeError:
        return name, value


def run_seeds(player, scenarios):
    failed = 0
    engine_errors = 0
    matches = 0
    wrong = 0
    for run in player.play(scenarios):
        matches += len(run.answers)
        wrong += sum(answer.excess != 0 for answer in run.answers)
        if error := run.trace.engine_error:
            engine_errors += 1
            print(
                f"seed {run.scenario.seed} is left out, because the engine failed:\n{error}"
            )
        elif found := verdict.faults(run):
            failed += 1
            print(verdict.describe_failure(run, found), flush=True)
    passed = len(scenarios) - failed - engine_errors
    print(f"{matches - wrong} of {matches} matches are exact")
    print(f"{passed} passed, {failed} failed, {engine_errors} skipped")
    return not failed and engine_errors <= MAX_ENGINE_ERRORS * len(scenarios)


def shrink_seed(player, scenario):
    (run,) = player.play([scenario])
    if not verdict.faults(run):
        print(run.trace.engine_error or f"seed {scenario.seed} passes")
        return False
    print(*shrink.story(shrink.shrink(player, run)), sep="\n")
    return True


def plan(arguments):
    command, env = vllm_python(
        "plan", arguments.configs, *arguments.names, with_plugin=False
    )
    return subprocess.run(command, env=processes.environment(env)).returncode == 0


def main():
    arguments = parse_arguments()
    ENGINE_TOOLS[arguments.engine].install()
    processes.isolate_network()
    if arguments.command == "plan":
        return plan(arguments)
    if not KVINDEX.exists():
        sys.exit(f"{KVINDEX} does not exist. Build it: cargo kvindex --version")
    count = arguments.seeds if arguments.command == "run" else 1
    seeds = range(arguments.seed, arguments.seed + count)
    overrides = dict(arguments.set)
    try:
        scenarios = [draw(seed, arguments.engine, **overrides) for seed in seeds]
    except (TypeError, ValueError) as error:
        sys.exit(f"--set is wrong: {error}")
    with processes.scope(
        f"fuzzer/{arguments.command}-{arguments.engine}-{arguments.seed}"
    ):
        if arguments.command == "run":
            return run_seeds(Player(), scenarios)
        return shrink_seed(Player(), scenarios[0])


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
