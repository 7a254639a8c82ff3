"""Lints each shell script, JavaScript and CSS file that is newer than the first release, and type-checks new Python.

Clippy and ruff already lint all Rust and Python, and the step `go` checks all Go. Older files are left as they are.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

from released import FROZEN, ROOT, git

FIRST_RELEASE = next(iter(FROZEN))
SHELL_SHEBANG = re.compile(rb"#!.*\b(ba)?sh\b")
RUN_MYPY = (
    "import sys; sys.path.append(sys.argv.pop(1)); from mypy.main import main; main()"
)


def new_files() -> list[Path]:
    """Returns the files that the first release did not have, also under another name."""
    added = git(
        "diff", "-z", "--name-only", "--find-renames", "--diff-filter=A", FIRST_RELEASE
    )
    untracked = git("ls-files", "-z", "--others", "--exclude-standard")
    return [Path(name) for name in (added + untracked).split("\0") if name]


def is_shell(path: Path) -> bool:
    with open(ROOT / path, "rb") as file:
        return path.suffix == ".sh" or bool(SHELL_SHEBANG.match(file.readline(200)))


def is_python_source(path: Path) -> bool:
    is_test = path.parts[0] == "testing" or path.name.startswith(("test_", "conftest"))
    return path.suffix == ".py" and not is_test


def install(tool: str) -> Path:
    command = [sys.executable, "-m", "rig.tools", "install", tool]
    return Path(subprocess.check_output(command, text=True).strip())


def shellcheck() -> list[str | Path]:
    return [install("shellcheck") / "bin/shellcheck", "--external-sources"]


def biome() -> list[str | Path]:
    return [install("biome") / "bin/biome", "lint", "--error-on-warnings"]


def mypy() -> list[str | Path]:
    return [
        *(sys.executable, "-c", RUN_MYPY, install("mypy")),
        *("--strict", "--allow-untyped-calls", "--follow-imports=silent"),
        *("--ignore-missing-imports", "--explicit-package-bases"),
        "--cache-dir=target/mypy",
    ]


def main() -> int:
    files = new_files()
    checks = [
        (shellcheck, [path for path in files if is_shell(path)]),
        (biome, [path for path in files if path.suffix in (".js", ".mjs", ".css")]),
        (mypy, [path for path in files if is_python_source(path)]),
    ]
    env = os.environ | {"MYPYPATH": ".ci:testing/e2e"}
    has_failed = False
    for command, paths in checks:
        print(f"{command.__name__}: {len(paths)} new files", flush=True)
        if paths:
            done = subprocess.run([*command(), *paths], cwd=ROOT, env=env)
            has_failed |= done.returncode != 0
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
