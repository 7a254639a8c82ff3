"""Derives the public addresses of a release from the name of its GitHub repository."""

import os
import posixpath
import re
from dataclasses import dataclass

RELATIVE_LINK = re.compile(r"\[(?P<text>[^\]]*)\]\((?P<path>(?![a-z]+:|#)[^)\s]+)\)")


@dataclass
class Addresses:
    repository: str  # OWNER/NAME
    version: str

    @property
    def source(self):
        return f"https://github.com/{self.repository}"

    @property
    def image(self):
        """The image's name without a tag. `deploy/publish` pushes to the same name."""
        return f"{os.environ.get('REGISTRY', 'ghcr.io')}/{self.repository.lower()}"

    def file(self, path):
        """Returns the URL of a file as of the release's tag."""
        return f"{self.source}/blob/v{self.version}/{posixpath.normpath(path)}"

    def with_absolute_links(self, markdown, folder):
        """Rewrites the links of a page in `folder`, so that they work outside the repository."""

        def absolute(link):
            return (
                f"[{link['text']}]({self.file(posixpath.join(folder, link['path']))})"
            )

        return RELATIVE_LINK.sub(absolute, markdown)
