"""Compares the public APIs of the library crates with their listings, and finds private types in them.

Usage: public_api.py [--write] DOC_FOLDER

DOC_FOLDER has the pages of `cargo doc --workspace --no-deps`. The workspace enables all features of the libraries, so
a listing shows what docs.rs shows. The pages lack `#[must_use]` and all hidden items, and so do the listings.

cargo-public-api does a similar job, but reads rustdoc's JSON. That needs a nightly toolchain of a matching version,
and a second build of the pages. This script reads the HTML that the stable toolchain has built anyway.
"""

import argparse
import difflib
import functools
import html
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LISTINGS = ROOT / "testing/public-api"


@dataclass
class Library:
    name: str
    # The libraries of this workspace whose documented items its signatures may name.
    siblings: list[str] = field(default_factory=list)
    # The items and modules that it re-exports from these. rustdoc copies their pages; the listing only names them.
    reexports: list[str] = field(default_factory=list)
    # The types and traits of other dependencies that its signatures may name. A breaking release of such a dependency
    # is then one of the library too. Only the names are compared, because rustdoc seldom links them to their crate.
    foreign: dict[str, list[str]] = field(default_factory=dict)


# kvindex-proto is generated from the protocol, which has its own check. kvindex-net and kvindex-os promise no stable API.
LIBRARIES = [
    Library(
        "kvindex_core",
        foreign={
            "bytes": ["Bytes"],
            "futures-util": ["BoxFuture"],
            "serde": ["Serialize", "Deserialize"],
        },
    ),
    Library(
        "kvindex_ingest",
        siblings=["kvindex_core"],
        reexports=["DpRank", "EngineKind", "Query", "WorkerId", "WorkerSpec"],
        foreign={"futures-util": ["BoxFuture"], "tokio": ["Handle"]},
    ),
    Library(
        "kvindex_client",
        siblings=["kvindex_proto"],
        reexports=["v1"],
        foreign={"futures-util": ["Stream"], "http": ["HeaderMap"], "tonic": ["Code"]},
    ),
]

STANDARD_CRATES = {"std", "core", "alloc"}

# A type or trait that rustdoc has linked. `to_text` writes it as «crate:Name», and `unmarked` as Name.
MARKED = re.compile(r"«(\w+):(\w+)»")


def to_text(fragment: str) -> str:
    """Returns the code in a piece of HTML as one line, in which linked types and traits are marked."""
    link = r'<a class="(?:struct|enum|union|trait|type)"[^>]* title="\w+ (\w+)::[^"]*">(\w+)</a>'
    text = fragment.replace("<wbr>", "")
    text = re.sub(r"<summary.*?</summary>|ⓘ", "", text)
    text = re.sub(link, r"«\1:\2»", text)
    text = re.sub(r"</?div[^>]*>", " ", text)
    text = html.unescape(re.sub(r"<[^>]*>", "", text))
    text = re.sub(r"// [^\n]*", "", text)
    text = " ".join(text.split())
    # Undoes the line breaks of long signatures, whose places depend on rustdoc's version.
    text = re.sub(r"([(<]) ", r"\1", text)
    text = re.sub(r",? ([)>])", r"\1", text)
    text = text.replace(", }", " }")
    return text.rstrip(",; ")


def unmarked(text: str) -> str:
    return MARKED.sub(r"\2", text)


def split_members(body: str) -> list[str]:
    """Splits the fields or variants of a type at the commas outside of brackets."""
    members = [""]
    depth = 0
    for token in re.findall(r"->|.", body):
        if token in "<([{":
            depth += 1
        elif token in ">)]}":
            depth -= 1
        if token == "," and depth == 0:
            members.append("")
        else:
            members[-1] += token
    return [member.strip() for member in members if member.strip()]


def declaration(page: str, kind: str) -> Iterator[str]:
    """Yields an item's declaration, and then its fields or variants."""
    code = re.search(r'<pre class="rust item-decl">(.*?)</pre>', page, re.S)
    if code is None:
        sys.exit(f"a page of a {kind} has no declaration; adapt {__file__} to rustdoc")
    text = to_text(code[1])
    if kind in ("constant", "static"):
        yield text.partition(" = ")[0]
    elif kind in ("struct", "enum", "union", "trait"):
        head, _, body = text.partition(" {")
        yield head.rstrip(",")
        # A trait's methods have headers of their own.
        if kind != "trait":
            yield from split_members(body.removesuffix("}"))
    else:
        yield text


def sections(page: str) -> dict[str, str]:
    """Returns the parts of a page by the ids of their headings."""
    parts = re.split(r'<h2 id="([^"]*)" class="[^"]*section-header">', page)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def headers(section: str) -> list[str]:
    """Returns the signatures in a part of a page: of impl blocks, methods, associated types and constants."""
    found = re.findall(r'<h[34] class="code-header">(.*?)</h[34]>', section, re.S)
    return [to_text(header) for header in found]


def is_impl(signature: str) -> bool:
    return re.match(r"(unsafe )?impl\b", signature) is not None


def members(section: str) -> Iterator[str]:
    """Yields methods, associated types and constants, and the impl blocks that restrict them."""
    for signature in headers(section):
        is_plain_impl = re.fullmatch(r"impl(<[^:]*>)? «[^»]*»(<[^«]*>)?", signature)
        if not is_plain_impl:
            yield re.sub(r"^((?:pub )?const \w+: .*?) = .*", r"\1", signature)


def trait_impls(section: str) -> Iterator[str]:
    """Yields the impl blocks of traits, and their associated types. The traits define the methods."""
    block = ""
    for signature in headers(section):
        if is_impl(signature):
            block = signature
            # `derive(PartialEq)` adds this unstable trait.
            if "StructuralPartialEq" not in block:
                yield block
        elif signature.startswith("type "):
            yield f"{block} {{ {signature} }}"


def auto_impls(section: str) -> Iterator[str]:
    """Yields whether a type is Send and Sync. The other auto traits, and the bounds, depend on the toolchain."""
    for signature in headers(section):
        if re.search(r"«core:(Send|Sync)» for ", signature):
            yield signature.partition(" where ")[0]


def signatures(file: Path) -> list[str]:
    """Returns everything that an item's page declares, without blanket impls and the methods of a `Deref` target."""
    page = file.read_text()
    found = list(declaration(page, kind=file.name.partition(".")[0]))
    for heading, section in sections(page).items():
        if heading.startswith("required-"):
            found += members(section)
        elif heading.startswith("provided-"):
            found += [f"{member} {{ .. }}" for member in members(section)]
        elif heading == "implementations":
            found += sorted(members(section), key=unmarked)
        elif heading in ("trait-implementations", "foreign-impls", "implementors"):
            found += sorted(trait_impls(section), key=unmarked)
        elif heading == "synthetic-implementations":
            found += auto_impls(section)
    return found


def read_module(folder: Path, path: str) -> dict[str, list[str]]:
    """Returns the signatures of a module's items by their paths. Follows links, because rustdoc leaves old pages."""
    page = (folder / "index.html").read_text()
    items = {path: ["pub mod"]}
    for export in re.findall(r"<dt[^>]*><code>(pub use .*?)</code>", page, re.S):
        items[path].append(to_text(export))
    for target in re.findall(r'<dt[^>]*><a class="\w+" href="([^"]*)"', page):
        if target.endswith("/index.html"):
            name = target.removesuffix("/index.html")
            items |= read_module(folder / name, f"{path}::{name}")
        else:
            name = target.split(".")[1]
            items.setdefault(f"{path}::{name}", []).extend(signatures(folder / target))
    return items


@functools.cache
def read_crate(docs: Path, name: str) -> dict[str, list[str]]:
    if not (docs / name / "index.html").exists():
        sys.exit(f"{docs / name} has no pages. Run: cargo doc --workspace --no-deps")
    items = read_module(docs / name, name)
    if not any("pub fn " in line for lines in items.values() for line in lines):
        sys.exit(f"found no function in {docs / name}; adapt {__file__} to rustdoc")
    return items


def own_items(docs: Path, library: Library) -> dict[str, list[str]]:
    """Returns the signatures of a library's items, sorted by their paths."""
    copied = {f"{library.name}::{name}" for name in library.reexports}
    items = {}
    for path, lines in sorted(read_crate(docs, library.name).items()):
        if path in copied:
            items[path] = ["pub use"]
        elif not any(path.startswith(f"{module}::") for module in copied):
            items[path] = lines
    return items


def unlinked_names(signature: str) -> set[str]:
    """Returns the types and traits without a link. They are hidden, private, or belong to a dependency."""
    text = MARKED.sub("_", signature)
    if text.startswith("pub use "):
        return set(re.findall(r"::([A-Z]\w*[a-z]\w*)", text))
    declared = r"^(#\[.*?\] ?)*((pub )?(unsafe )?(struct|enum|union|trait|type) )?\w+"
    text = re.sub(declared, "", text)
    # A name with a small letter is no type parameter or constant. `T::Name` and `Name =` are associated types.
    names = re.findall(r"(?<!::)\b[A-Z]\w*[a-z]\w*\b(?! =)", text)
    return set(names) - {"Self"}


def leaks(docs: Path, library: Library) -> Iterator[str]:
    """Yields a message for each signature that names a type which the library's users must not depend on."""
    documented = {
        (crate, path.rpartition("::")[2])
        for crate in [library.name, *library.siblings]
        for path in read_crate(docs, crate)
    }
    # rustdoc links to a sibling only if its pages already exist, which depends on the order of Cargo's jobs.
    of_siblings = {name for crate, name in documented if crate != library.name}
    allowed = {name for names in library.foreign.values() for name in names}
    unused = set(allowed)
    for path, lines in own_items(docs, library).items():
        for signature in lines:
            names = unlinked_names(signature) - of_siblings
            for crate, name in MARKED.findall(signature):
                if crate not in STANDARD_CRATES and (crate, name) not in documented:
                    names.add(name)
            unused -= names
            for name in sorted(names - allowed):
                yield f"{path} names `{name}`, which is hidden or belongs to a private dependency: {unmarked(signature)}"
    # This also shows that the search still works with the pages of a new rustdoc.
    for name in sorted(unused):
        yield f"{library.name} no longer names `{name}`; remove it from LIBRARIES"


def listing(docs: Path, library: Library) -> list[str]:
    lines = ["# Generated by .ci/public_api.py. To update it, run: .ci/check --write\n"]
    for path, found in own_items(docs, library).items():
        lines += [f"{path}  {unmarked(signature)}\n" for signature in found]
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--write", action="store_true", help="rewrite the listings")
    parser.add_argument("docs", type=Path, help="the output folder of cargo doc")
    arguments = parser.parse_args()

    problems = []
    for library in LIBRARIES:
        file = LISTINGS / f"{library.name.replace('_', '-')}.txt"
        current = listing(arguments.docs, library)
        if arguments.write:
            file.write_text("".join(current))
        listed = file.read_text().splitlines(keepends=True)
        if listed != current:
            name = str(file.relative_to(ROOT))
            sys.stdout.writelines(
                difflib.unified_diff(listed, current, name, name, n=0)
            )
            problems.append(
                f"{name} is out of date. If the change is intended, run: .ci/check --write"
            )
        found = list(leaks(arguments.docs, library))
        if found:
            problems += found
            problems.append(
                "Change these signatures, or make the dependency public in LIBRARIES of .ci/public_api.py."
            )
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
