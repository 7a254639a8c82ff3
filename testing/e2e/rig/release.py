"""Makes the files of a release from the tests' build, because an optimised build takes half an hour."""

import os
import platform
import shutil
import sys

from rig import ROOT, TARGET, processes, tools

ARCH = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
TOOLS = (tools.HELM, tools.WHEELHOUSE)
OFFLINE_PIP = {"PIP_NO_INDEX": 1, "PIP_FIND_LINKS": tools.WHEELHOUSE.folder}

# A wrapper for rustc that also links the binary statically. RUSTFLAGS or `cargo rustc` would rebuild its dependencies.
LINK_TWICE = """#!/bin/bash
if [[ "$*" == *"--crate-name kvindex "* ]]; then
    static=()
    for word; do
        [[ "$previous" == --out-dir ]] && static+=("$STATIC_FOLDER") || static+=("$word")
        previous="$word"
    done
    "${static[@]}" -C target-feature=+crt-static 2>"$STATIC_FOLDER/rustc.log" || exit
fi
exec "$@"
"""


def files():
    """Returns the folder with the files: KVINDEX_RELEASE, or a new one that `deploy/release` fills."""
    if "KVINDEX_RELEASE" in os.environ:
        return ROOT / os.environ["KVINDEX_RELEASE"]
    out = TARGET / "release"
    shutil.rmtree(out, ignore_errors=True)
    env = OFFLINE_PIP | {
        "CARGO_NET_OFFLINE": "true",
        "PATH": f"{tools.HELM / 'bin'}:{os.environ['PATH']}",
    }
    recipe = [sys.executable, ROOT / "deploy/release"]
    processes.run(
        *recipe, "--arch", ARCH, "--binary", link_statically(), "--out", out, env=env
    )
    return out


def link_statically():
    folder = TARGET / "static"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    wrapper = folder / "rustc"
    wrapper.write_text(LINK_TWICE)
    wrapper.chmod(0o755)
    # Cargo calls the compiler only if its output is missing.
    debug = ROOT / "target/debug"
    for output in (debug / "deps").glob("kvindex-*"):
        if output.samefile(debug / "kvindex"):
            output.unlink()
    build = "cargo build --offline --workspace --locked --profile test --bins --examples".split()
    processes.run(
        *build,
        env={"RUSTC_WRAPPER": wrapper, "STATIC_FOLDER": folder},
        cwd=ROOT,
        timeout=3600,
    )
    return next(path for path in folder.glob("kvindex-*") if not path.suffix)
