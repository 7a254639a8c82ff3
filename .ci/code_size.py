"""Prints what a binary's machine code consists of, and fails if there is too much of it.

python3 .ci/code_size.py target/release/kvindex

The time of a build follows the amount of machine code, which unlike a time is the same on every machine. Needs `size`
and `nm` from GNU binutils.
"""

import re
import subprocess
import sys
from collections import Counter

# For x86-64. A little above the present size. The release profile in Cargo.toml says why the size matters.
LIMIT_BYTES = 35_000_000
ROWS = 15
NAME_COLUMNS = 120


def output(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def machine_code_bytes(binary):
    return int(re.search(r"^\.text +(\d+)", output("size", "-A", binary), re.M)[1])


def functions(binary):
    """Returns each function's name and size in bytes. All instances of a generic function have the same name."""
    listing = output("nm", "--print-size", "--demangle", "--defined-only", binary)
    # The compiler merges equal functions, so an address can have several names.
    by_address = {
        address: (name, int(size, 16))
        for address, size, name in re.findall(
            r"^(\w+) (\w+) [tTwW] (.*)$", listing, re.M
        )
    }
    return list(by_address.values())


def crate_of(name):
    first = re.search(r"(\w+)::", name)
    return first[1] if first else "(C)"


def print_largest(title, sizes):
    total = Counter()
    count = Counter()
    for name, size in sizes:
        total[name] += size
        count[name] += 1
    print(f"{'kB':>7} {'count':>6}  {title}")
    for name, size in total.most_common(ROWS):
        print(f"{size // 1000:>7} {count[name]:>6}  {name[:NAME_COLUMNS]}")
    print()


def main(binary):
    sizes = functions(binary)
    by_crate = [(crate_of(name), size) for name, size in sizes]
    print_largest("crate that defines the functions", by_crate)
    print_largest("function, with all its instances", sizes)
    code = machine_code_bytes(binary)
    print(f"machine code: {code / 1e6:.1f} MB; the limit is {LIMIT_BYTES / 1e6:.1f} MB")
    if code > LIMIT_BYTES:
        sys.exit(
            'Too much machine code. See "Keep the build short" in DEVELOPMENT.md. If the growth is needed, raise '
            "LIMIT_BYTES in .ci/code_size.py."
        )


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
