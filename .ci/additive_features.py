"""Checks that the features of crates only add items. Usage: additive_features.py CRATE_FOLDER...

`--all-features`, or any crate of a user's dependency graph, can switch a feature on. So a feature must not change a
format or the behaviour of code that exists without it. kvindex-core/build.rs has the switches that do.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

# What may follow `#[cfg(feature = "..")]`: comments, other attributes, and the beginning of an item. The one
# permitted field is the client's private state for `schedule`.
ITEM = re.compile(
    r"(\s*(//.*|#\[(?s:.*?)\]\n))*\s*(pub(\(\w+\))? )?"
    r"(async fn|const|enum|fn|impl|mod|static|struct|trait|type|use|scheduling(?=:))\b"
)


def problems(crate: Path) -> Iterator[str]:
    for file in sorted(crate.glob("src/**/*.rs")):
        code = file.read_text()
        for condition in re.finditer(r"\bcfg!?\([^\]{;]*?\bfeature = .*", code):
            is_plain = re.fullmatch(r'cfg\(feature = "[^"]*"\)\]', condition[0])
            if not is_plain or not ITEM.match(code, condition.end()):
                line = code.count("\n", 0, condition.start()) + 1
                yield f"{file}:{line}: a feature may only add a whole item, with `#[cfg(feature = ..)]`"


if __name__ == "__main__":
    found = [problem for folder in sys.argv[1:] for problem in problems(Path(folder))]
    if found:
        sys.exit("\n".join(found))
