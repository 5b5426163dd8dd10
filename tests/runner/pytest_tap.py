"""A pytest plugin that writes TAP while the tests run, so that the runner reads one format."""
from __future__ import annotations

import zlib
from pathlib import Path

import pytest


class TapWriter:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.planned = 0
        self.phases: list[pytest.TestReport] = []

    def write(self, text: str) -> None:
        with self.path.open("a", encoding="utf-8", errors="backslashreplace") as file:
            file.write(text + "\n")

    def result(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        name = " ".join(report.nodeid.split("::", 1)[-1].replace("#", "").split()) or "collection"
        if report.failed:
            notes = report.longreprtext.splitlines()
            if len(notes) > 60:     # the cause comes first, and a run's logs follow it
                notes[20:-39] = ["..."]
            self.write("\n# ".join([f"not ok - {name}", *notes]))
        elif report.skipped:
            # An expected failure shows as little as a skip does.
            reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else "xfail"
            self.write(f"ok - {name} # SKIP {' '.join(reason.removeprefix('Skipped: ').split())}")
        else:
            self.write(f"ok - {name}")

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self.planned += 1
            self.result(report)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self.write(f"1..{self.planned + len(session.items)}")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.phases.append(report)

    def pytest_runtest_logfinish(self) -> None:
        """One line for set-up, call and teardown: the worst of them."""
        self.result(max(self.phases, key=lambda report: (report.failed, report.skipped)))
        self.phases.clear()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tap-file", type=Path, help="append the results to this file as TAP")
    parser.addoption("--piece", default="1/1", help="K/N runs one of N shares of the tests")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """By the name, so that a test which has failed stays in its piece when others are added."""
    number, count = map(int, config.getoption("--piece").split("/"))
    items[:] = [item for item in items if zlib.crc32(item.name.encode()) % count == number - 1]


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(TapWriter(config.getoption("--tap-file")))
