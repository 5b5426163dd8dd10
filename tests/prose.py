#!/usr/bin/env python3
"""Checks the prose that people read against docs/STYLE.md: length of sentences, banned words.

Looks at Markdown pages and at the texts of help, man pages and the table of keys. Prints one line
per finding and exits with 1.
"""
import os
import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parent.parent
WORDS_MAX = 30
STRINGS = ["cli/verbs.c", "cli/verbs_models.c", "cli/subcommands.c", "cli/help.c", "jobs/keys.c", "jobs/keys_serve.h", "jobs/check.c", "jobs/check_slurm.c",
           "jobs/load.c"]
# The home-made phrase, and what to write instead. Each is a regular expression.
BANNED = {
    r"anew": "again",
    r"good once": "single-use",
    r"in good order": "gracefully",
    r"goes? on (from|with)": "resumes, continues",
    r"whoever|whatever dies": "name the process or the person",
    r"(is|are|was|were) told": "receives, is logged, is printed",
    r"(tells|says) (the|a|its|which|what|where|why|who|how)\b": "prints, reports, contains",
    r"the most (is|are)": "the maximum is",
    r"the least (is|are)": "the minimum is",
    r"is no (file|name|number|run|directory|folder)\b": "is not a ...",
    r"of (its|their|your) own accord": "automatically",
    r"(one|once|line|page|object|file|number) a (step|node|site|task|rank|line|second)\b": "per",
    r"the same bits": "bitwise identical weights",
    r"world": "MPI job",
}
# Words of the code that the README and the manual leave to keys and file names: docs/concepts.md.
NOT_IN_MANUAL = {
    r"(?<!-)workers?(?![.-]\S)": "rank",
    r"gangs?": "the ranks of a site",
    r"(?<![-.])doors?": "gateway",
    r"visitors?|visiting sites?": "joined site",
    r"replicas? of (a|the|each) checkpoint|checkpoint('s)? replicas?": "copy",
}
MANUAL = (r"README\.md|docs/(README|concepts|limits|guide/.*|manual/(?!commands|spec|metrics).*)\.md"
          r"|jobs/examples/([^/]*|chat/README|images/README)\.md")


def plain(text):
    """Without links' targets, HTML, emphasis; a code span counts as one word."""
    text = re.sub(r"<[^>]*>", " ", text)
    text = re.sub(r"`[^`]*`", "CODE", text)
    text = re.sub(r"!?\[([^\]]*)\]\([^)]*\)", r"\1", text)
    return re.sub(r"[*_]{1,2}", "", text)


def paragraphs(path):
    """(line number, text) of each paragraph, list item and table cell of a Markdown page."""
    found, start, code = [], 0, False
    for number, line in enumerate(path.read_text(encoding="utf-8").split("\n"), 1):
        fence = line.lstrip().startswith("```")
        code ^= fence
        indented = line.startswith("    ") and not (found and found[-1][1] and start)
        if code or fence or indented or not line.strip() or line.startswith(("#", "<!--")):
            start = 0
        elif line.startswith("|"):
            found += [(number, cell) for cell in line.replace("\\|", "/").split("|") if cell.strip()]
            start = 0
        elif re.match(r"\s*([-*]|\d+\.) ", line) or not start:
            start = number
            found.append((number, re.sub(r"^\s*([-*]|\d+\.) ", "", line)))
        else:
            found[-1] = (found[-1][0], found[-1][1] + " " + line.strip())
    return found


def strings(path):
    """(line number, text) of each text of a C file; adjacent literals are one."""
    text = path.read_text(encoding="utf-8")
    text = re.sub(r"/\*.*?\*/", lambda m: re.sub(r"[^\n]", " ", m.group()), text, flags=re.S)
    literal = r'"(?:[^"\\\n]|\\.)*"'
    for match in re.finditer(rf"{literal}(?:\s*{literal})*", text):
        joined = "".join(part[1:-1] for part in re.findall(literal, match.group()))
        # A line that begins with a dot is a request to roff: the text behind it is a new one.
        joined = re.sub(r"(?:^|\\n)\.[A-Z][^\\]*(?:\\+[^n\\][^\\]*)*", "|", joined)
        if " " in joined:
            yield text.count("\n", 0, match.start()) + 1, joined.replace("\\n", " ")


def sentences(text):
    return re.split(r"(?<=[.!?])\s+(?=[A-Z`\"'(])|\|", text)


def check(path, parts):
    banned = {**BANNED, **NOT_IN_MANUAL} if re.fullmatch(MANUAL, path) else BANNED
    any_banned = re.compile(rf"\b(?:{'|'.join(banned)})\b", re.I)
    for line, text in parts:
        text = plain(text)
        for sentence in sentences(text):
            words = len(re.findall(r"[^\s]*\w[^\s]*", sentence))
            if words > WORDS_MAX:
                yield f"{path}:{line}: a sentence of {words} words; write two, and keep the nouns: {sentence.strip()[:60]}..."
        for pattern, instead in banned.items() if any_banned.search(text) else ():
            match = re.search(rf"\b(?:{pattern})\b", text, re.I)
            if match:
                yield f"{path}:{line}: '{match.group()}': write: {instead}"


def all_pages():
    for folder, below, files in os.walk(ROOT):
        below[:] = [name for name in below if name not in ("build", "fixtures")]
        yield from (pathlib.Path(folder, n) for n in files if n.endswith(".md") and n != "STYLE.md")


def main():
    names = sys.argv[1:]
    pages = [ROOT / n for n in names if n.endswith(".md")] if names else sorted(all_pages())
    sources = [ROOT / n for n in (names or STRINGS) if n.endswith(".c")]
    bad = 0
    for path in pages + sources:
        name = str(path.relative_to(ROOT))
        found = list(check(name, paragraphs(path) if path.suffix == ".md" else strings(path)))
        bad |= bool(found)
        print("\n".join(found)) if found else None
    return bad


if __name__ == "__main__":
    sys.exit(main())
