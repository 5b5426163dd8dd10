"""Says whether the result of a rehearsal passes, and puts it into words. Pure."""
from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ...console import plain

Result = dict[str, Any]     # as `--json` prints it
# The parts of a step in the order of timing.Times, and their titles.
PARTS = {"compute": "computing", "sums": "sums in a site", "seals": "seals", "link": "commit"}


def counted(count: int, thing: str = "step") -> str:
    return f"{count} {thing}{'s' * (count != 1)}"


def summary_of(*lines: str) -> str:
    """Makes a headline with indented details. Each may quote the program."""
    return "\n  ".join(map(plain, lines))


def passes(result: Result) -> bool:
    """Tells whether neither a restart nor torchrun has given other values."""
    return bool(result["verdict"] == "same" and result["torchrun"]["verdict"] != "differs")


def _hints(result: Result) -> Iterator[str]:
    if result["hints"]:
        advice = ". Name those in state= that act in later steps" * (result["verdict"] == "same")
        yield summary_of(f"hint: a restart does not restore these variables of the script{advice}:",
                         *("{name} is {found} instead of {undisturbed}".format(**each)
                           for each in result["hints"]))


def _torchrun(torchrun: Result) -> Iterator[str]:
    ranks = torchrun["ranks"]
    if torchrun["verdict"] == "same":
        yield f"same as torchrun: {counted(torchrun['steps'])} with {ranks} ranks, up to rounding"
    elif found := torchrun.get("difference"):
        yield summary_of(
            "differs from torchrun: in step {step}, {name}, at rank {rank}".format(**found),
            f"under torchrun with {ranks} ranks: {found['torchrun']}",
            f"over the sites: {found['found']}")
        yield torchrun["way_out"]
    elif torchrun["verdict"] != "differs":      # else the summary has said how
        yield plain(f"not compared with torchrun: {torchrun['why']}")


def _times(times: Result) -> Iterator[str]:
    columns = [times[side] for side in ("viaduct", "torchrun") if side in times]
    totals = [sum(each.values()) for each in columns]
    if columns:
        yield (f"a step of site {times['site']} alone, with {counted(times['ranks'], 'rank')} "
               f"(mean of {times['steps']}):")
        yield f"{'Viaduct':>30}" + f"{'torchrun':>13}" * ("torchrun" in times)
        rows = {title: [each[part] for each in columns] for part, title in PARTS.items()}
        for title, seconds in {**rows, "together": totals}.items():
            yield f"  {title:15}" + "".join(f" {1e3 * each:9.1f} ms" for each in seconds)
    if "torchrun" in times:
        yield f"a step takes {totals[0] / totals[1]:.2f} times as long as under torchrun"
    else:
        yield plain(f"not timed: {times['why']}")


def text(result: Result) -> str:
    """Gives what the command prints without `--json`."""
    lines = [result["summary"], *_hints(result),
             *(plain(f"note: {each}") for each in result["notes"])]
    if result["verdict"] != "same":
        lines.append(result["way_out"])
    lines += _torchrun(result["torchrun"])
    if "step_seconds" in result:
        lines += _times(result["step_seconds"])
    if "folder" in result:
        lines.append(plain(f"The runs and their logs are in {result['folder']}"))
    return "\n".join(lines)
