"""Starts kvindex and the real programs around it, for the end-to-end tests and for the scripts in bench/."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = ROOT / "target/e2e"
# Installed tools outlive target/, and all checkouts share them. The script `python` sets the variable.
CACHE = Path(os.environ["E2E_CACHE"])
KVINDEX = Path(os.environ.get("KVINDEX_BIN", ROOT / "target/debug/kvindex")).resolve()
# Cargo builds the examples of all crates beside the binary.
FOLLOW_EXAMPLE = KVINDEX.parent / "examples/follow"
# Selects the full sizes of the tests that have two, as in the Rust tests.
IS_FULL = os.environ.get("TEST_FULL") == "1"
