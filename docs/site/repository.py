"""An mdBook preprocessor that keeps links to the rest of the repository working in the built site.

Each linked file or folder becomes a page below repository/, outside navigation and search. Linked pictures are embedded.
"""

import base64
import json
import mimetypes
import os
import re
import sys
from pathlib import Path

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
# Matches code too, so that links inside it are skipped.
CODE_OR_LINK = re.compile(r"(`+).*?\1|\]\((?!\w+:)(?P<target>[^)#\s]+)", re.S)


def as_markdown(path):
    if path.suffix == ".md":
        return path.read_text()
    if path.is_dir():
        body = "".join(
            f"- [{file.name}]({path.name}/{file.name})\n"
            for file in sorted(path.glob("*.md"))
        )
        body = body or "".join(f"- `{file.name}`\n" for file in sorted(path.iterdir()))
    else:
        body = f"`````{path.suffix[1:]}\n{path.read_text()}\n`````"
    return f"# `{path.relative_to(ROOT)}`\n\n{body}"


def all_chapters(items):
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from all_chapters(item["Chapter"]["sub_items"])


def add_linked_files(items):
    chapters = {DOCS / page["source_path"]: page for page in all_chapters(items)}
    pending = list(chapters)

    def page_of(path):
        if path not in chapters:
            name = str(path.relative_to(ROOT))
            page = f"repository/{name.removesuffix('.md')}.md"
            chapter = {
                "name": name,
                "content": as_markdown(path),
                "path": page,
                "source_path": page,
            }
            chapters[path] = chapter | {
                "number": None,
                "sub_items": [],
                "parent_names": [],
            }
            items.append({"Chapter": chapters[path]})
            pending.append(path)
        return DOCS / chapters[path]["path"]

    def rewrite(match):
        if not match["target"]:
            return match[0]
        path = (source.parent / match["target"]).resolve()
        if path.suffix not in (".png", ".svg"):
            path = page_of(path)
        elif not path.is_relative_to(DOCS):
            return f"](data:{mimetypes.guess_type(path)[0]};base64,{base64.b64encode(path.read_bytes()).decode()}"
        return f"]({os.path.relpath(path, page_of(source).parent)}"

    while pending:
        source = pending.pop()
        chapters[source]["content"] = CODE_OR_LINK.sub(
            rewrite, chapters[source]["content"]
        )


if sys.argv[1:2] != ["supports"]:
    _, book = json.load(sys.stdin)
    add_linked_files(book["items"])
    json.dump(book, sys.stdout)
