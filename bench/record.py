"""Builds kvindex, runs benchmarks of results.toml, and replaces their published results. A run that fails replaces nothing."""

import argparse
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

from report import format_results

ROOT = Path(__file__).resolve().parents[1]
BENCHMARKS = tomllib.loads((ROOT / "bench/results.toml").read_text())
RELEASE_BUILD = ROOT / "target/release/kvindex"
COMMIT = subprocess.check_output(
    ["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True
).strip()


def output(command: str) -> str:
    env = os.environ | {"KVINDEX_BIN": str(RELEASE_BUILD), "COMMIT": COMMIT}
    return subprocess.check_output(command, shell=True, cwd=ROOT, env=env, text=True)


def origin() -> dict[str, str | int]:
    """Returns the code and the machine of a run."""
    cpu = re.search(r"^Model name:\s*(.+)", output("LC_ALL=C lscpu"), re.M)
    return {
        "commit": COMMIT,
        "CPU": cpu[1] if cpu else "unknown",
        "cores": len(os.sched_getaffinity(0)),
    }


def record(name: str) -> None:
    command = BENCHMARKS[name]["command"]
    if "$TRACES" in command and "TRACES" not in os.environ:
        sys.exit(f"{name} needs the public traces; set TRACES to their folder")
    conditions = origin()
    try:
        results = json.loads(output(command))
    except subprocess.CalledProcessError:
        sys.exit(f"{name} has failed, so its published result stays")
    path = ROOT / BENCHMARKS[name]["folder"] / f"results/{name}.json"
    text = format_results(conditions | results["conditions"], results["tables"])
    path.write_text(f"{text}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="+", choices=BENCHMARKS)
    names = parser.parse_args().names
    if output("git status --porcelain -- ':!*.md' ':!*/results/*'"):
        sys.exit("a result names its commit, so commit your changes first")
    output("cargo build --release --bin kvindex")
    for name in names:
        record(name)


if __name__ == "__main__":
    main()
