"""Repeats the fast Rust tests that use no sockets, with another seed in each round.

Such a test can only fail now and then because of its random input or of a race between its threads, and a few hundred
rounds find both. One trial run selects the tests, so no list of them must be kept: a test is selected if it passes
quickly in a network namespace without any interface. Needs cargo-nextest on the PATH.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from xml.etree import ElementTree

from rig import ROOT

FAST_SECONDS = 0.05
WORKSPACE = ["--workspace", "--locked", "--offline"]
# The profile `trial` in .config/nextest.toml writes this file.
TRIAL_REPORT = ROOT / "target/nextest/trial/junit.xml"


def select_tests():
    """Returns the names of the fast tests without sockets, by the id of their binary."""
    TRIAL_REPORT.unlink(missing_ok=True)
    no_network = ["unshare", "--user", "--map-root-user", "--net"]
    trial = ["cargo", "nextest", "run", "--profile", "trial", *WORKSPACE]
    # The trial fails, because many tests need sockets.
    done = subprocess.run([*no_network, *trial], capture_output=True, text=True)
    if not TRIAL_REPORT.exists():
        sys.exit(f"the trial run wrote no report:\n{done.stderr}")
    selected = defaultdict(list)
    for case in ElementTree.parse(TRIAL_REPORT).iter("testcase"):
        has_passed = case.find("failure") is None and case.find("error") is None
        if has_passed and float(case.get("time")) < FAST_SECONDS:
            selected[case.get("classname")].append(case.get("name"))
    return selected


def list_binaries():
    """Returns nextest's description of each test binary, by its id."""
    command = ["cargo", "nextest", "list", "--message-format", "json", *WORKSPACE]
    listing = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
    return json.loads(listing)["rust-suites"]


def run_tests(binary, names, seed):
    """Runs tests of one binary, and returns the names of those that failed."""
    done = subprocess.run(
        [binary["binary-path"], "--quiet", "--exact", *names],
        cwd=binary["cwd"],
        env=os.environ | {"TEST_SEED": str(seed)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    if done.returncode == 0:
        assert f" {len(names)} passed;" in done.stdout, done.stdout
        return []
    print(
        f"{binary['binary-id']} failed with TEST_SEED={seed}:\n{done.stdout}",
        flush=True,
    )
    failed = re.findall(r"^---- (\S+) stdout ----$", done.stdout, re.M) or [
        "(the process)"
    ]
    return [f"{binary['binary-id']} {name}" for name in failed]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=300)
    parser.add_argument("--seed", type=int, default=1, help="seed of the first round")
    arguments = parser.parse_args()

    os.chdir(ROOT)
    binaries = list_binaries()
    selected = select_tests()
    test_count = sum(len(names) for names in selected.values())
    if not test_count:
        sys.exit("the trial run selected no test")

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        runs = [
            pool.submit(run_tests, binaries[binary_id], names, seed)
            for seed in range(arguments.seed, arguments.seed + arguments.rounds)
            for binary_id, names in selected.items()
        ]
        failures = Counter(name for run in runs for name in run.result())
    for name, count in failures.most_common():
        print(f"failed in {count} of {arguments.rounds} rounds: {name}")
    print(
        f"{test_count} fast tests in {arguments.rounds} rounds: {failures.total()} failures"
    )
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
