"""The examples in Markdown pages."""

import re

from rig import ROOT


def section(page, heading):
    """Returns the text under a second-level heading. `page` is a path in the repository."""
    text = (ROOT / page).read_text()
    return text.split(f"\n## {heading}\n")[1].split("\n## ")[0]


def code_blocks(text, language):
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.M | re.S)
