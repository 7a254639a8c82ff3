#!/usr/bin/env python3
"""Lists the third-party code in the `kvindex` binary, and prints its licence notices.

As a command, it describes a dynamically linked build for this machine. `release` also
uses it for static builds, which need Debian or Ubuntu for the system libraries' notices,
and for llm-d's picker.
"""

import html
import os
import platform
import re
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

ROOT = Path(__file__).resolve().parent.parent
CARGO_HOME = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
COMMON_LICENCES = Path("/usr/share/common-licenses")
NOTICE_FILE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.I)

INTRODUCTION = """\
Third-party notices for kvindex

kvindex is licensed under Apache-2.0. Its binary is built from the components below,
each under its own licence. Identical texts are printed once, after all their components.

You may modify the libraries under the LGPL, and relink kvindex with them. To do so, build
this version of kvindex from its source with your library: `deploy/release` links the
system's glibc, and Cargo's [patch] section replaces zeromq-src, which contains libzmq.
"""
LLM_D_INTRODUCTION = """\
Third-party notices for llm-d's endpoint picker with kvindex's plugin

The plugin is licensed under Apache-2.0. The program is built from the components below,
each under its own licence. Identical texts are printed once, after all their components.
"""


@dataclass
class Component:
    name: str
    version: str
    #: An SPDX expression. Go modules declare none.
    licence: str | None
    purl: str
    #: Where to get the source code.
    source: str
    texts: list[str]


def run(*command):
    return subprocess.check_output(command, text=True, cwd=ROOT).strip()


def read(path):
    return path.read_text(errors="replace").strip()


def rust_documents():
    return Path(run("rustc", "--print", "sysroot")) / "share/doc/rust"


def crate_folder(name, version):
    for folder in CARGO_HOME.glob(f"registry/src/*/{name}-{version}"):
        return folder
    sys.exit(
        f"the source of {name} {version} is not in {CARGO_HOME}; run `cargo fetch`"
    )


def crate(name, version):
    folder = crate_folder(name, version)
    package = tomllib.loads(read(folder / "Cargo.toml"))["package"]
    # Old crates write a slash for OR.
    licence = re.sub(" */ *", " OR ", package["license"])
    # Subfolders have the notices of bundled C code, such as mimalloc.
    files = sorted(path for path in folder.rglob("*") if NOTICE_FILE.match(path.name))
    texts = [read(path) for path in files if path.is_file() and path.suffix != ".rs"]
    if not texts:
        texts = standard_texts(package, licence)
    purl = f"pkg:cargo/{name}@{quote(version)}"
    return Component(name, version, licence, purl, f"the crate {name} {version}", texts)


def standard_texts(package, licence):
    """Returns the notices of a crate whose package has no licence file."""
    authors = ", ".join(package.get("authors") or [f"the authors of {package['name']}"])
    for choice in licence.split(" OR "):
        path = rust_documents() / f"licenses/{choice}.txt"
        if path.exists():
            return [f"Copyright: {authors}", read(path)]
    sys.exit(
        f"{package['name']} has no licence file, and no text of {licence} was found"
    )


def crates(machine):
    """Returns the binary's crates. Build dependencies count, because one contains libzmq."""
    command = (
        "cargo tree --locked --package kvindex-cli --edges normal,build --prefix none"
    )
    tree = run(*command.split(), "--target", f"{machine}-unknown-linux-gnu")
    found = set(re.findall(r"^(?!kvindex)(\S+) v(\S+)", tree, re.M))
    return [crate(name, version) for name, version in sorted(found)]


def libzmq(zeromq_src):
    version = zeromq_src.version.partition("+")[2]
    # libzmq 4.3.5 has another licence, and lacks these files.
    vendor = crate_folder(zeromq_src.name, zeromq_src.version) / "vendor"
    texts = [read(vendor / name) for name in ("AUTHORS", "COPYING.LESSER", "COPYING")]
    # SPDX has no identifier for the static linking exception at the end of COPYING.LESSER.
    licence = "LGPL-3.0-or-later"
    purl = f"pkg:github/zeromq/libzmq@v{version}"
    return Component("libzmq", version, licence, purl, zeromq_src.source, texts)


def rust_library():
    version = run("rustc", "--version").split()[1]
    page = read(rust_documents() / "COPYRIGHT-library.html")
    text = re.sub(r"\n\s*\n", "\n\n", html.unescape(re.sub(r"<[^>]*>", "", page)))
    purl = f"pkg:github/rust-lang/rust@{version}"
    return Component(
        "rust-std", version, "MIT OR Apache-2.0", purl, f"Rust {version}", [text]
    )


def system_library(compiler, archive, name, licence, licence_file):
    """Describes the distribution's package that has the static library `archive`."""
    path = Path(run(compiler, f"-print-file-name={archive}")).resolve()
    package = run("dpkg-query", "--search", path).partition(": ")[0]
    fields = "${Package} ${Version} ${source:Package} ${source:Version}"
    shown = run("dpkg-query", "--show", "--showformat", fields, package)
    package, version, source_package, source_version = shown.split()
    # Cross-compiled libraries are repackaged, and name their real source in Built-Using.
    built_using = run("dpkg-query", "--show", "--showformat", "${Built-Using}", package)
    upstream = "glibc" if name == "glibc" else r"gcc-\d+"
    if real := re.search(rf"({upstream}) \(= ([^)]+)\)", built_using):
        source_package, source_version = real.groups()
    system = platform.freedesktop_os_release()["ID"]
    copyright_file = Path("/usr/share/doc", package, "copyright")
    texts = [read(copyright_file), read(COMMON_LICENCES / licence_file)]
    purl = f"pkg:deb/{system}/{package}@{quote(version)}"
    source = f"`apt-get source {source_package}={source_version}` on {system}"
    return Component(name, version, licence, purl, source, texts)


def components(machine, static_compiler=None):
    """Returns the binary's components. Name the C++ compiler of a static build."""
    found = crates(machine)
    (zeromq_src,) = (one for one in found if one.name == "zeromq-src")
    native = [libzmq(zeromq_src), rust_library()]
    if static_compiler:
        gcc_licence = "GPL-3.0-or-later WITH GCC-exception-3.1"
        for library in [
            ("libc.a", "glibc", "LGPL-2.1-or-later", "LGPL-2.1"),
            ("libstdc++.a", "libstdc++", gcc_licence, "GPL-3"),
            ("libgcc.a", "libgcc", gcc_licence, "GPL-3"),
        ]:
            native.append(system_library(static_compiler, *library))
    return native + found


def go_modules(folder, package, env):
    """Returns the components of a Go program: the standard library, and the modules of its packages."""

    def go(*arguments):
        command = "go", *arguments
        return subprocess.check_output(command, text=True, cwd=folder, env=env).strip()

    fields = (
        "{{with .Module}}{{if not .Main}}{{.Path}} {{.Version}} {{.Dir}}{{end}}{{end}}"
    )
    lines = set(go("list", "-deps", "-f", fields, package).splitlines())
    modules = [line.split(maxsplit=2) for line in sorted(lines)]
    modules.append(["std", go("env", "GOVERSION"), go("env", "GOROOT")])
    return [go_module(name, version, Path(path)) for name, version, path in modules]


def go_module(name, version, folder):
    files = sorted(path for path in folder.iterdir() if NOTICE_FILE.match(path.name))
    texts = [read(path) for path in files if path.is_file() and path.suffix != ".go"]
    if not texts:
        sys.exit(f"the Go module {name} has no licence file")
    purl = f"pkg:golang/{name}@{quote(version)}"
    return Component(
        name, version, None, purl, f"https://pkg.go.dev/{name}@{version}", texts
    )


def render(parts, introduction=INTRODUCTION):
    """Returns the text of THIRD-PARTY-NOTICES."""
    lines = [introduction]
    users = {}
    for part in parts:
        title = f"{part.name} {part.version}"
        lines.append(f"{title}: {part.licence or 'see below'}; source: {part.source}")
        for text in dict.fromkeys(part.texts):
            users.setdefault(text, []).append(title)
    for text, titles in users.items():
        lines += ["", "=" * 80, *titles, "-" * 80, text]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.stdout.buffer.write(render(components(platform.machine())).encode())
