"""Lists the tests that an earlier run passed and a later run did not pass.

usage: python3 tests/runner/compare.py --before RESULTS.jsonl... --after RESULTS.jsonl...

Names often contain measurements and temporary paths. So a name without an exact partner is compared
again without its numbers and paths. Exits with 1 if a test is lost.
"""
from __future__ import annotations

import argparse
import json
import re
import sys
from collections import Counter
from pathlib import Path

Name = tuple[str, str]  # program, test
VARIABLE = re.compile(r"(?<![\w.])/[^\s:,']+|\b[0-9a-f]{8,}\b|[-+]?\d+(?:\.\d+)?(?:e[-+]?\d+)?")


def passed(paths: list[Path]) -> Counter[Name]:
    records = [json.loads(line) for path in paths for line in path.read_text().splitlines()]
    return Counter((record["program"], test["name"]) for record in records
                   for test in record.get("tests", []) if test["status"] == "passed")


def pattern(name: Name) -> Name:
    return name[0], VARIABLE.sub("#", name[1])


def without_partner(names: Counter[Name], others: Counter[Name]) -> list[Name]:
    partners = Counter(map(pattern, (others - names).elements()))
    alone = []
    for name in sorted((names - others).elements()):
        partners[pattern(name)] -= 1
        if partners[pattern(name)] < 0:
            alone.append(name)
    return alone


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--before", type=Path, nargs="+", required=True, metavar="RESULTS")
    parser.add_argument("--after", type=Path, nargs="+", required=True, metavar="RESULTS")
    parser.add_argument("--new", action="store_true", help="also list the new tests")
    args = parser.parse_args()
    try:
        before, after = passed(args.before), passed(args.after)
    except (OSError, ValueError, KeyError, TypeError) as error:
        parser.error(f"cannot read the results of tests/run.sh: {error!r}")
    if not before:
        parser.error("the earlier run has no passed test")
    lost, new = without_partner(before, after), without_partner(after, before)
    for label, names in (("lost", lost), ("new", new if args.new else [])):
        for program, test in names:
            print(f"{label}: {program}: {test}")
    same = sum((before & after).values())
    similar = sum(before.values()) - same - len(lost)
    print(f"{same} same, {similar} with other numbers or paths, {len(lost)} lost, {len(new)} new")
    return 1 if lost else 0


if __name__ == "__main__":
    sys.exit(main())
