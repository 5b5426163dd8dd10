"""What a run has done by its script's own log, beside what Viaduct says of it. Pure."""
import collections
import re

from situations import ROUND_STEPS


class History:
    """steps[n] has the line of each rank for step n + 1, without those that a restart made void.

    A line gets `it`, the situation at its time. It is `doubtful` if it may belong to an open round
    of local steps that was dropped, which no script can see. It is `untold` if its rank may have
    left before the exchange that would have carried its loss (docs/manual/metrics.md).
    """

    def __init__(self, situation, log, report=None, metrics=(), printed=""):
        self.situation, self.report, self.metrics = situation, report, metrics
        self.notices = [*re.findall(r"(?m)^(?:notice|warning).*", printed),
                        *(each["text"] for each in (report or {}).get("notices", ()))]
        self.kinds = {each["kind"] for each in (report or {}).get("notices", ())}
        self.log, self.begins, self.ends = log, {}, {}
        stages, by_rank = iter(situation.stages()), collections.defaultdict(list)
        self.last, started = next(stages), {}   # a save on request makes steps after its event
        for index, line in enumerate(log):
            if line["what"] == "event":
                self.last = next(stages)
                for each in (each for lines in by_rank.values() for each in lines):
                    each["untold"] |= _is_among_last(line, each)
                    each["doubtful"] = each["untold"] and each["it"].mode != "sync"
            elif line["what"] == "step" and not line["mistaken"]:       # mistake.py judges those
                for rank in range(line["size"], len(by_rank)) if situation.shrinks else ():
                    by_rank[rank] = [each for each in by_rank[rank] if each["step"] < line["step"]]
                kept = [each for each in by_rank[line["rank"]] if each["step"] < line["step"]]
                it = self.last if situation.ported else started.setdefault(line["pid"], self.last)
                by_rank[line["rank"]] = [*kept, {**line, "index": index, "it": it,
                                                 "doubtful": False, "untold": False}]
            elif line["what"] == "begin":
                self.begins.setdefault(line["rank"], line["weights"])
            elif line["what"] == "end":
                self.ends[line["rank"]] = line["weights"]
        lines = sorted((each for lines in by_rank.values() for each in lines),
                       key=lambda each: each["index"])
        self.steps = [_of_last_try([each for each in lines if each["step"] == step])
                      for step in range(lines[-1]["step"] + 1 if lines else 0)]
        self.lines = [line for lines in self.steps for line in lines]

    def uses(self, doubtful):
        """How often each sample has counted."""
        counts = collections.Counter(sample for line in self.lines for sample in samples_of(line)
                                     if doubtful or not line["doubtful"])
        return [counts[sample] for sample in range(self.situation.samples)]

    def tells(self, pattern):
        return any(re.search(pattern, text) for text in self.notices)


def samples_of(line):
    return [sample for batch in line["batches"] for sample in batch]


def _is_among_last(event, line):
    """Of the steps before an event at which a rank loses its own state."""
    it = line["it"]
    open_steps = it.seal_every if it.mode == "sync" else ROUND_STEPS + 1
    if not it.ported or line["step"] < event["step"] - open_steps:
        return False
    if event["kind"] in ("drain", "replace"):
        return event["site"] == line["site"]
    new_folder = ((it.layout, it.token) == ("joined", "single-use")
                  and event["detail"] in ("mode", "codec"))
    return event["kind"] == "resume" and (event["detail"] == "ranks" or new_folder)


def _of_last_try(lines):
    """A rank that has left before a synchronous step was repeated had another sum."""
    return [each for each in lines if each["it"].mode != "sync" or each["it"] is lines[-1]["it"]
            or each["gradient"] == lines[-1]["gradient"]]
