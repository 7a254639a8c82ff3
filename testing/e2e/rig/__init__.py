"""Starts kvindex and the real programs around it, for the end-to-end tests and for the scripts in bench/."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = ROOT / "target/e2e"
KVINDEX = Path(os.environ.get("KVINDEX_BIN", ROOT / "target/debug/kvindex")).resolve()
# Selects the full sizes of the tests that have two, as in the Rust tests.
IS_FULL = os.environ.get("TEST_FULL") == "1"
