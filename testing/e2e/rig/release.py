"""Makes the files of a release from the tests' build, because an optimised build would add a quarter of an hour."""

import os
import platform
import sys

from rig import ROOT, builds, processes, tools, web
from rig.processes import ports, until

ARCH = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
# The release workflow sets this variable to the repository of its files.
REPOSITORY = os.environ.get("GITHUB_REPOSITORY", "Example/kvindex")
TOOLS = (tools.HELM, tools.WHEELHOUSE)
CRANE = tools.PUBLISHING / "bin/crane"
OFFLINE_PIP = {"PIP_NO_INDEX": 1, "PIP_FIND_LINKS": tools.WHEELHOUSE.folder}


def files(*flags):
    """Returns the folder with the files: KVINDEX_RELEASE, or a new one that `deploy/release` fills with these flags."""
    if "KVINDEX_RELEASE" in os.environ:
        return ROOT / os.environ["KVINDEX_RELEASE"]
    out = processes.folder() / "release"
    env = OFFLINE_PIP | {
        "CARGO_NET_OFFLINE": "true",
        "PATH": f"{tools.HELM / 'bin'}:{tools.GO / 'bin'}:{os.environ['PATH']}",
    }
    recipe = [
        sys.executable,
        ROOT / "deploy/release",
        "--repository",
        REPOSITORY,
        *flags,
    ]
    processes.run(
        *recipe, "--arch", ARCH, "--binary", builds.static(), "--out", out, env=env
    )
    return out


def publish(folder, *parts):
    """Runs `deploy/publish` for each part, against a new registry on loopback. Returns the name of kvindex's image."""
    address = f"127.0.0.1:{next(ports)}"
    process = processes.start(
        "registry", CRANE, "registry", "serve", "--address", address
    )
    until(
        "the registry is ready",
        lambda: web.call(address, "/v2/_catalog"),
        process=process,
    )
    env = {
        "GITHUB_REPOSITORY": REPOSITORY,
        "REGISTRY": address,
        "PATH": f"{CRANE.parent}:{tools.HELM / 'bin'}:{os.environ['PATH']}",
    }
    for part in parts:
        processes.run(ROOT / "deploy/publish", part, folder, env=env)
    return f"{address}/{REPOSITORY.lower()}"
