"""Fails if a file of released data has changed, or if an item has left a public API without an upgrade step.

Both checks compare the working tree with earlier commits, so they need the repository's history.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# Maps each released commit, oldest first, to the data of its version. A file keeps the content that it had at that
# commit, or when it was added.
FROZEN = {
    "fcec599d": [":(glob)*/tests/golden/*-v[01].*", "testing/stored/v[01]/*"],
    "bfde2b6c": [":(glob)*/tests/golden/*-v2.*", "testing/stored/v2/*"],
}
LISTINGS = "testing/public-api"


def git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(
            f"git {arguments[0]} failed: {done.stderr.strip()}\n"
            "This check needs a clone with its history. Run: git fetch --unshallow"
        )
    return done.stdout


def changed_data(release: str) -> Iterator[str]:
    """Yields a message for each frozen file that was changed or deleted."""
    since = f"{release}..HEAD"
    adding = ["--diff-filter=A", "--no-renames", "--format=%h"]
    additions = git("log", *adding, since, "--", *FROZEN[release]).split()
    changes = ["--name-only", "--no-renames", "--diff-filter=a"]
    originals = {
        path: commit
        for commit in [*additions, release]
        for path in git("diff", *changes, commit, "--", *FROZEN[release]).splitlines()
    }
    for path, commit in sorted(originals.items()):
        yield (
            f"{path} is released data, and must not change. Restore it with `git checkout {commit} -- {path}`, "
            "and give the new format a new version: DEVELOPMENT.md#adding-a-version"
        )


def item_name(line: str, remaining_items: set[str]) -> str:
    """Returns the name of what a line of a listing declares, such as `KvIndex::find` or `KvIndex`."""
    path, _, signature = line.partition("  ")
    item = path.rpartition("::")[2]
    member = re.search(
        r"\b(?:fn|const(?! fn)) (\w+)|^pub (\w+):|^([A-Z]\w*)", signature
    )
    if member is None or path not in remaining_items:
        return item
    name = next(group for group in member.groups() if group)
    return item if name == item else f"{item}::{name}"


def unannounced_breaks(release: str) -> Iterator[str]:
    """Yields a message for each line that has left a listing of a release, unless an upgrade step names its item."""
    changelog = (ROOT / "CHANGELOG.md").read_text()
    parts = re.findall(r"^#+ From commit (\w+)\n(.*?)(?=^#|\Z)", changelog, re.M | re.S)
    # The users of a release also take the steps of all later ones.
    later = list(FROZEN)[list(FROZEN).index(release) :]
    sections = [steps for commit, steps in parts if commit in later]
    # A step begins in bold with what breaks. The rest of it names replacements.
    leads = re.findall(r"^- \*\*(.*?)\*\*", "".join(sections), re.M)
    named = set(re.findall(r"`([^`]+)`", "".join(leads)))
    for listing in git("ls-tree", "--name-only", release, f"{LISTINGS}/").splitlines():
        file = ROOT / listing
        lines = set(file.read_text().splitlines() if file.exists() else [])
        items = {line.partition("  ")[0] for line in lines}
        for line in git("show", f"{release}:{listing}").splitlines():
            name = item_name(line, items)
            if line not in lines and not line.startswith("#") and name not in named:
                yield (
                    f"{listing} has lost the line `{line}`. Keep the item, or add a step to the section "
                    f'"From commit {later[-1]}" of CHANGELOG.md that begins like: - **`{name}` is gone.**'
                )


def main() -> None:
    problems = [
        problem
        for release in FROZEN
        for problem in (*changed_data(release), *unannounced_breaks(release))
    ]
    if problems:
        sys.exit("\n".join(problems))
    print(f"the data and APIs of {' and '.join(FROZEN)} are intact")


if __name__ == "__main__":
    main()
