"""Starts kvindex and the real programs around it, for the end-to-end tests and for the scripts in bench/."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = ROOT / "target/e2e"
KVINDEX = Path(os.environ.get("KVINDEX_BIN", ROOT / "target/debug/kvindex")).resolve()
