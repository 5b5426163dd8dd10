"""MkDocs hooks that keep the links to moved pages and headings working: see moved_links.txt.

The site is static, and a server never sees the anchor of a link. So a small script in the old page
sends the browser on. A page that is gone is replaced by one that has only this script and a link.
"""
from __future__ import annotations

import json
import logging
import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig

TABLE = Path(__file__).with_name("moved_links.txt")
# The empty anchor stands for the page itself, and for the anchors that have no row of their own.
SCRIPT = """<script>
(function (moved) {
  function follow() {
    var target = moved[decodeURIComponent(location.hash.slice(1))] || moved[""];
    if (target) location.replace(target);
  }
  follow();
  addEventListener("hashchange", follow);
})(%s);
</script>"""
GONE = """<!doctype html>
<html lang="en"><head><meta charset="utf-8"><title>This page has moved</title></head>
<body><a href="%s">This page has moved.</a></body></html>
"""
log = logging.getLogger("mkdocs.hooks.redirects")


def site_address(link: str) -> tuple[str, str]:
    """The file on the site and the anchor, for a link that is relative to docs/."""
    page, _, anchor = link.partition("#")
    page = re.sub(r"^\.\./", "repository/", page)
    return re.sub(r"\bREADME\.md$", "index.md", page).removesuffix(".md") + ".html", anchor


def is_there(site: Path, page: str, anchor: str) -> bool:
    path = site / page
    return path.exists() and (not anchor or f' id="{anchor}"' in path.read_text(encoding="utf-8"))


def read_moves(site: Path) -> dict[str, dict[str, str]]:
    """For each old page, the present address of each anchor. A wrong row fails a strict build."""
    moves: dict[str, dict[str, str]] = {}
    for row in TABLE.read_text(encoding="utf-8").splitlines():
        if not row or row.startswith("#"):
            continue
        old, new = row.split()
        old_page, old_anchor = site_address(old)
        new_page, new_anchor = site_address(new)
        if is_there(site, old_page, old_anchor):
            log.warning("%s: %s has not moved", TABLE.name, old)
        if not is_there(site, new_page, new_anchor):
            log.warning("%s: %s does not exist", TABLE.name, new)
        address = posixpath.relpath(new_page, posixpath.dirname(old_page) or ".")
        moves.setdefault(old_page, {})[old_anchor] = f"{address}#{new_anchor}".rstrip("#")
    return moves


def on_post_build(config: MkDocsConfig) -> None:
    site = Path(config.site_dir)
    for page, anchors in read_moves(site).items():
        path = site / page
        if path.exists():
            html = path.read_text(encoding="utf-8")
        elif "" in anchors:
            html = GONE % anchors[""]
        else:
            log.warning("%s: the page %s is gone, and has no row of its own", TABLE.name, page)
            continue
        path.parent.mkdir(parents=True, exist_ok=True)
        script = SCRIPT % json.dumps(anchors)
        path.write_text(html.replace("</head>", script + "</head>", 1), encoding="utf-8")
