"""The manual builds as a site without a warning, and its pages have the agreed form."""
import ast
import html
import importlib
import json
import re
import runpy
import shutil
import subprocess
import sys

import pytest

FIRST_PAGES = ["README.md", "guide/install.md"]
FIRST_WORDS_MAX = 2_000
WITHOUT_MODES = {"Start", "Guide", "Reference", "Design and contributing"}
OTHER_MODES = r"(?i)own[ -]loop|\blanes?\b|parallel: script|built-in model|earlier interface"


@pytest.fixture(scope="module")
def config(root):
    subprocess.run(["bash", "tests/oracle/venv.sh", "docs"], cwd=root, check=True)
    importlib.invalidate_caches()
    return importlib.import_module("mkdocs.config").load_config(str(root / "mkdocs.yml"))


def build(folder, site):
    return subprocess.run([sys.executable, "-I", "-m", "mkdocs", "build", "--site-dir", site],
                          cwd=folder, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def site(root, config, tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    result = build(root, folder)
    assert result.returncode == 0, result.stderr
    return folder


def words_of(root, pages):
    """As `wc -w` counts: with code, and with the bars of tables."""
    return {page: len((root / "docs" / page).read_text().split()) for page in pages}


def test_the_way_to_the_first_run_is_short(root):
    assert sum(words_of(root, FIRST_PAGES).values()) <= FIRST_WORDS_MAX
    for page, following in zip(FIRST_PAGES, FIRST_PAGES[1:]):
        assert following.rpartition("/")[2] + ")" in (root / "docs" / page).read_text()


def pages_in(entry):
    if isinstance(entry, str):
        return [entry]
    return [page for each in (entry.values() if isinstance(entry, dict) else entry)
            for page in pages_in(each)]


def test_each_page_beside_the_guide_names_its_modes_below_its_title(root, config):
    guides = pages_in([section for section in config["nav"] if not section.keys() & WITHOUT_MODES])
    assert "manual/access.md" in guides
    assert [page for page in guides if not re.search(
        "#what-each-mode-gives|`parallel: ", (root / "docs" / page).read_text().split("\n\n")[1])
    ] == []


def test_the_chapters_lead_to_each_other_and_name_no_other_mode(root, config):
    chapters = pages_in([section for section in config["nav"] if "Guide" in section])
    assert set(chapters) == {f"guide/{page.name}" for page in (root / "docs/guide").glob("*.md")}
    texts = [(root / "docs" / chapter).read_text() for chapter in chapters]
    assert not re.findall(OTHER_MODES, "".join(texts))
    for text, following in zip(texts, chapters[1:]):
        assert f"({following.removeprefix('guide/')})" in text.strip().split("\n\n")[-1]


def test_the_index_of_the_design_has_every_page(root):
    index = (root / "docs/architecture.md").read_text()
    assert [page.name for page in (root / "docs/design").glob("*.md")
            if f"(design/{page.name})" not in index] == []


def test_the_site_loads_nothing_from_other_hosts(site):
    for page in site.rglob("*.html"):
        assert not re.findall(r'<(?!a )[^>]*(?:src|srcset|href)="(?:\w+:)?//[^"]*',
                              page.read_text()), page


def test_no_table_list_or_fence_is_left_as_text(site):
    """Python-Markdown needs blank lines where other renderers do not."""
    wrong = [(page.name, text[:200]) for page in site.rglob("*.html")
             for text in re.findall(r"<p>(.*?)</p>", page.read_text(), re.S)
             if re.search(r"^(\| |- |```|:::)", text, re.M)]
    assert not wrong


def test_the_api_page_has_every_public_name(root, site):
    source = (root / "python/viaduct/__init__.py").read_text()
    names = set(ast.literal_eval(re.search(r"__all__ = (\[.*?\])", source, re.S)[1]))
    page = (site / "manual/python-api.html").read_text()
    headings = re.sub(r"<[^>]*>", " ", " ".join(re.findall(r"<h3.*?</h3>", page, re.S)))
    assert names - set(re.findall(r"viaduct\.(\w+)", headings)) == {"__version__"}


@pytest.mark.parametrize("word, page", [
    ("begin_step", "manual/python-api.html"), ("--give-up", "manual/commands.html"),
    ("Gateway", "concepts.html"), ("checkpoint", "repository/CHANGELOG.html")])
def test_the_search_index_has_written_and_generated_pages(site, word, page):
    entries = json.loads((site / "search/search_index.json").read_text())["docs"]
    assert any(word in html.unescape(entry["title"] + entry["text"])
               for entry in entries if entry["location"].startswith(page))


def test_broken_links_and_forgotten_pages_fail_the_build(root, config, tmp_path):
    for folder in ("docs", "packaging"):
        (tmp_path / folder).mkdir()
    shutil.copy(root / "packaging/site_hooks.py", tmp_path / "packaging")
    settings = (root / "mkdocs.yml").read_text().partition("\nnav:")[0]
    (tmp_path / "mkdocs.yml").write_text(f"{settings}\nnav: [README.md]\n")
    (tmp_path / "OUTSIDE.md").write_text("# Present\n")
    (tmp_path / "docs/forgotten.md").write_text("# Forgotten\n")
    (tmp_path / "docs/README.md").write_text(
        "[a](../OUTSIDE.md#present) [b](../OUTSIDE.md#absent) [c](../gone.c) [d](gone.md)\n")
    result = build(tmp_path, tmp_path / "site")
    assert result.returncode != 0 and "4 warnings" in result.stdout + result.stderr, result.stderr
    for name in ("#absent", "gone.c", "gone.md", "forgotten.md"):
        assert name in result.stderr


@pytest.mark.parametrize("page, text, findings", [
    ("docs/manual/hub.md", "Two workers use the door.", 2),
    ("docs/manual/hub.md", "Two ranks use the gateway. Set `worker` and `door`.", 0),
    ("docs/guide/machines.md", "Two workers use the door.", 2),
    ("docs/design/sites.md", "Two workers use the door.", 0)])
def test_lint_holds_the_manual_to_its_glossary(root, page, text, findings):
    check = runpy.run_path(str(root / "tests/prose.py"))["check"]
    assert len(list(check(page, [(1, text)]))) == findings
