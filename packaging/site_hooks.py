"""MkDocs hooks that make links to files outside docs/ work on the site.

Pages link by relative paths, so that they can be read in a clone. Each linked file of the
repository becomes a page below repository/, and the links are rewritten to match.
"""
from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Callable

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
# Code comes first, so that `calls[0](x)` is no link. Group 1 is a relative path without its anchor.
LINK = re.compile(r'^```.*?^```|`[^`\n]*`|(?:(?<=\]\()|(?<=src=")|(?<=srcset="))'
                  r'([^)#:"\s]+)(?=[)#"])', re.S | re.M)
NOT_SEARCHED = "---\nsearch: {exclude: true}\n---\n"


def site_path(path: Path) -> str:
    if DOCS in path.parents:
        return str(path.relative_to(DOCS))
    return f"repository/{path.relative_to(ROOT)}" + ("" if path.suffix == ".md" else ".md")


def as_markdown(path: Path) -> str:
    if path.suffix == ".md":
        return path.read_text(encoding="utf-8")
    title = f"# {path.relative_to(ROOT)}\n\n"
    if path.is_dir():
        return title + "".join(f"- [{child.name}]({path.name}/{child.name})\n"
                               for child in sorted(path.iterdir()) if is_shown(child))
    return f"{title}````{path.suffix[1:]}\n{path.read_text(encoding='utf-8')}\n````\n"


def is_shown(path: Path) -> bool:
    """Whether a folder's page lists this entry. Runs and caches in a clone stay off the site."""
    return path.suffix in (".md", ".py", ".yaml", ".yml", ".sh") or (path / "README.md").exists()


def relinked(source: Path, on_target: Callable[[Path], None]) -> str:
    def replace(match: re.Match[str]) -> str:
        if not match[1]:
            return match[0]
        target = Path(os.path.normpath(source.parent / match[1]))
        if ROOT not in target.parents or not target.exists():
            return match[0]     # MkDocs reports it
        on_target(target)
        return os.path.relpath(site_path(target), os.path.dirname(site_path(source)) or ".")

    return LINK.sub(replace, as_markdown(source))


def on_files(files: Files, config: MkDocsConfig) -> Files:
    pending: list[Path] = []
    for page in files.documentation_pages():
        page.content_string = relinked(DOCS / page.src_uri, pending.append)
    while pending:
        path = pending.pop()
        if DOCS in path.parents or files.get_file_from_path(site_path(path)):
            continue
        text = ("" if path.parent == ROOT else NOT_SEARCHED) + relinked(path, pending.append)
        files.append(File.generated(config, site_path(path), content=text,
                                    inclusion=InclusionLevel.NOT_IN_NAV))
    return files


def on_page_content(html: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Drops the backslash of an escaped bar in a table's code, which Python-Markdown keeps."""
    return re.sub(r"<td\b.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)
