"""No message uses a word that only the code knows. docs/concepts.md has the words for users."""
import ast
import json
import re
from collections.abc import Iterator
from pathlib import Path

import harness
import pytest

INSTEAD = {
    r"doors?": "gateway",
    r"gangs?": "the ranks of a site",
    r"visitors?|visiting": "joined site",
    r"meetings?|sites (meet|have met)": "the sites connect, or compare their states",
    r"shelf|shelves|parcels?|twins": "checkpoint, state or copy",
    r"view (%|\d)\w*|(membership|new|old) view|generations?|incarnations?": "step, rollback",
    r"workers|(a|each|every|restarted) worker": "rank",
}
# Code spans, options, keys of the spec and of JSON keep their names.
NAMES = r'`[^`]*`|--[\w-]+|\w+(\.\w+)+|\\?"\w+\\?"|\bdoor: |^, door$'
# The beginnings of texts that only logs and events.jsonl have.
FOR_DEVELOPERS = ("view %u, generation %u, base", "joined as rank %u, incarnation")
LITERAL = r'"(?:[^"\\\n]|\\.)*"'


def private_words(text: str) -> list[str]:
    text = re.sub(NAMES, "NAME", text)
    return [f"'{found[0]}': write {instead}" for pattern, instead in INSTEAD.items()
            if (found := re.search(rf"\b({pattern})\b", text, re.I))]


def texts_of(path: Path) -> Iterator[str]:
    """The string literals of a source file, without comments and docstrings."""
    source = path.read_text()
    if path.suffix == ".py":
        nodes = list(ast.walk(ast.parse(source)))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        yield from (node.value for node in nodes if isinstance(node, ast.Constant)
                    and isinstance(node.value, str) and node not in docstrings)
    elif path.suffix == ".js":
        yield from re.findall(r"'([^'\n]*)'", source)
    else:
        tokens = rf"/\*.*?\*/|'(?:\\.|[^'\\])'|({LITERAL}(?:\s*{LITERAL})*)"
        for pieces in re.findall(tokens, source, re.S):
            yield "".join(piece[1:-1] for piece in re.findall(LITERAL, pieces)).replace("\\n", " ")


def test_no_message_has_a_private_word() -> None:
    paths = [*harness.c_sources(), *harness.ROOT.glob("lib/report/*.js"),
             *harness.ROOT.glob("python/viaduct/**/*.py")]
    messages = [(path, text) for path in paths for text in texts_of(path)
                if " " in text and not text.startswith(FOR_DEVELOPERS)]
    wrong = [f"{path}: {word}: {text}" for path, text in messages for word in private_words(text)]
    assert len(messages) > 3000 and not wrong, "\n".join(wrong)


@pytest.mark.parametrize(("name", "source", "count"), [
    ("a.c", '/* "a gang" */ say("the sites "\n "meet at the door");', 2),
    ("a.c", 'say("set coordinator.door, `door` or --door; worker a/0 has ended");', 0),
    ("a.py", '"""A shelf."""\nprint(f"generation {number}")', 1),
])
def test_the_check_reads_only_messages(tmp_path: Path, name: str, source: str, count: int) -> None:
    (tmp_path / name).write_text(source)
    assert sum(len(private_words(text)) for text in texts_of(tmp_path / name)) == count


def test_top_translates_the_events_of_the_protocol(workspace: Path) -> None:
    run = workspace / "run"
    harness.run(harness.tiny_spec(workspace), run, "train.steps=1", "export=null")
    with (run / "events.jsonl").open("a") as events:
        for event in (harness.events(run, "view")[0], {"event": "lane lost", "text": "drained"}):
            print(json.dumps(event), file=events)
    screen = harness.viaduct("top", run, "--once").stdout
    assert "site lost" in screen and not private_words(screen)
