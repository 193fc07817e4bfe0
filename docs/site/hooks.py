"""MkDocs hooks that build the site from the Markdown files of the whole repository.

Every page has the same path on the site as in the repository, so one relative link works in both.
The site has the pages of `nav` and every file that they link to. A link to a source file or a
folder leads to a generated page that shows it. A link to nothing is left for MkDocs to report.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).parents[2]
IMAGES = {".png", ".svg"}
#: Code, which is skipped, or the path of a relative link.
LINK = re.compile(r"^```.*?^```|`[^`\n]+`|\]\((?![a-z]+:)(?P<path>[^)#\s]+)", re.M | re.S)
NOT_SEARCHED = "---\nsearch: {exclude: true}\n---\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    site = Files(file for file in files if file.src_dir != config.docs_dir)  # The theme's files.
    pending = [*paths_in(config.nav), *config.extra_css]
    while pending:
        path = pending.pop()
        if site_path(path) in site.src_uris or not (ROOT / path).exists():
            continue
        if Path(path).suffix in IMAGES or path in config.extra_css:
            file = File.generated(config, path, abs_src_path=str(ROOT / path))
        else:
            text, linked = with_site_links(markdown(path), site_path(path))
            file = File.generated(config, site_path(path), content=text)
            file.inclusion = InclusionLevel.NOT_IN_NAV
            pending += linked
        site.append(file)
    return site


def paths_in(nav: Any) -> Iterator[str]:
    if isinstance(nav, str):
        yield nav
    else:
        for item in nav.values() if isinstance(nav, dict) else nav:
            yield from paths_in(item)


def site_path(path: str) -> str:
    """The path on the site of the page or image for a path in the repository."""
    if (ROOT / path).is_dir():
        return f"{path}/README.md"
    return path if Path(path).suffix in {".md", ".css", *IMAGES} else f"{path}.md"


def markdown(path: str) -> str:
    source = ROOT / path
    if source.is_dir():
        if (source / "README.md").exists():
            return markdown(f"{path}/README.md")
        names = "".join(f"- `{child.name}`\n" for child in sorted(source.iterdir()))
        return f"{NOT_SEARCHED}# `{path}/`\n\n{names}"
    text = source.read_text()
    if source.suffix != ".md":
        return f"{NOT_SEARCHED}# `{path}`\n\n``````{source.suffix[1:]}\n{text}\n``````\n"
    return text


def with_site_links(text: str, page: str) -> tuple[str, list[str]]:
    """The text with its links changed for the site, and the paths that they name."""
    folder, linked = posixpath.dirname(page), []

    def change(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        linked.append(posixpath.normpath(posixpath.join(folder, match["path"])))
        return "](" + posixpath.relpath(site_path(linked[-1]), folder or ".")

    return (text if text.startswith(NOT_SEARCHED) else LINK.sub(change, text)), linked
