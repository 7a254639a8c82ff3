"""Makes the files of a release from the tests' build, because an optimised build would add a quarter of an hour."""

import os
import platform
import sys

from rig import ROOT, builds, processes, tools

ARCH = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
# The release workflow sets this variable to the repository of its files.
REPOSITORY = os.environ.get("GITHUB_REPOSITORY", "Example/kvindex")
TOOLS = (tools.HELM, tools.WHEELHOUSE)
OFFLINE_PIP = {"PIP_NO_INDEX": 1, "PIP_FIND_LINKS": tools.WHEELHOUSE.folder}


def files():
    """Returns the folder with the files: KVINDEX_RELEASE, or a new one that `deploy/release` fills."""
    if "KVINDEX_RELEASE" in os.environ:
        return ROOT / os.environ["KVINDEX_RELEASE"]
    out = processes.folder() / "release"
    env = OFFLINE_PIP | {
        "CARGO_NET_OFFLINE": "true",
        "PATH": f"{tools.HELM / 'bin'}:{os.environ['PATH']}",
    }
    recipe = [sys.executable, ROOT / "deploy/release", "--repository", REPOSITORY]
    processes.run(
        *recipe, "--arch", ARCH, "--binary", builds.static(), "--out", out, env=env
    )
    return out
