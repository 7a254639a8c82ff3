"""Special builds of kvindex. Each has its own path, so that no test rewrites the binary that another one runs."""

import json
from pathlib import Path

from rig import ROOT, TARGET, processes, tools

# With an example among the targets, the dependencies have the features of the tests' build, and are reused.
BUILD = "cargo build --offline --locked --workspace --bin kvindex --example follow"


def next_version():
    """Returns the path of a binary that speaks the next cluster version."""
    # The variable alone would make Cargo overwrite the ordinary core and all crates above it. With an optimisation
    # level that no profile uses, they get other files, and so does the output of the core's build script.
    setting = "profile.dev.package.kvindex-core.opt-level='s'"
    env = {"KVINDEX_TEST_BUILD": "next-version"}
    return build("next-version", "--config", setting, env=env)


def static():
    """Returns the path of a statically linked binary."""
    # Cargo does not see the wrapper's flag. A profile setting makes it keep this binary apart from the ordinary one.
    setting = "profile.dev.package.kvindex-cli.strip='symbols'"
    wrapper = Path(__file__).with_name("link-statically")
    return build("static", "--config", setting, env={"RUSTC_WRAPPER": wrapper})


def build(name, *flags, env=None):
    """Builds into target/e2e/builds/NAME. The intermediate files are those of the tests' build."""
    folder = TARGET / "builds" / name
    shared = f"build.build-dir={json.dumps(str(ROOT / 'target'))}"
    command = [*BUILD.split(), "--target-dir", folder, "--config", shared, *flags]
    processes.run(*command, env=env, cwd=ROOT, timeout=3600)
    return folder / "debug/kvindex"


def released_source():
    """Returns the folder with the files of the released commit. Needs `tools.RELEASED`."""
    return tools.RELEASED / "source"


def released():
    """Returns the path of the released commit's statically linked binary. Needs `tools.RELEASED`."""
    return tools.RELEASED / "kvindex"
