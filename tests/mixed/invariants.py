"""What must hold for each History. Each function yields the violations that it finds. Pure."""
import math
from statistics import fmean

from history import samples_of
from situations import EPOCH_STEPS, STEPS, Event, away_after
from stage import LIMIT, RATE


def _differing(one, other):
    return [name for name in one if one[name] != other.get(name)]


def _is_always_whole(it):
    """Each step has the batches of all sites."""
    return not it.ported or not (it.has("late") or it.has("replace")
                                 or (it.has("drain") and len(it.sites) > 1))


def _is_unchanged(it):
    return _is_always_whole(it) and all(each == it for each in it.stages())


def _is_local(history):
    it = history.situation
    return any(each.mode != "sync" for each in it.stages())


def sites_begin_equal(history):
    first, *others = history.begins.values()
    for names in filter(None, (_differing(first, each) for each in others)):
        yield f"the ranks begin with different {names}"


def sites_end_equal(history):
    it, away = history.last, set()
    for event in it.events:
        away = away_after(it, event, away)
    if len(history.ends) != it.size_without(away):
        yield f"only the ranks {sorted(history.ends)} came to the end"
    first, *others = history.ends.values()
    for name in (name for each in others for name in _differing(first, each)):
        if not it.ported and name.startswith("norm.running"):
            continue        # DDP would share them at the next forward pass
        if not it.ported and history.tells(f"['.]{name}' changes without a gradient, and is not"):
            continue        # an unchanged program's merges cover only what it trains
        if not it.ported and it.clamp and name == "head.bias" and history.tells(
                f"has changed '(net.)?{name}' since its optimizer's step"):
            continue        # a merge would undo the clamp
        # An unchanged program names no state, and 16 elements are too few for a sure notice.
        if it.ported or not (name.startswith("ema.") and _is_local(history)):
            yield f"the ranks end with different {name}"


def no_false_alarm(history):
    """The scripts make none of these mistakes. Equal ends may come from a repair of drift."""
    for kind in sorted(history.kinds & {"weights_drifted", "site_outvoted", "rank_counts_site",
                                        "copy_not_named", "rolled_back", "ends_in_spike",
                                        "round_dropped", "weights_grew", "given_up",
                                        "batches_held"}):
        yield f"the run has the notice {kind}"
    if "partial_line" in history.kinds and not history.situation.events:
        yield "an undisturbed run has the notice partial_line"


def merges_last(history):
    """A step of SGD begins at the model's weights, whatever copy the optimizer has."""
    it = history.situation
    for line in history.lines if it.optimizer in ("sgd", "master") else ():
        for before, slope, after in zip(line["before"], line["gradient"], line["after"]):
            slack = (abs(before) + abs(after)) / 128 * (it.precision == "bf16") + 1e-6
            # An unchanged program's round ends inside its optimizer's step.
            if abs(before - line["rate"] * slope - after) > slack and (
                    it.ported or not _is_local(history)):
                yield f"step {line['step'] + 1} of rank {line['rank']} began at other weights"


def constraints_hold(history):
    for weights in history.ends.values() if history.situation.clamp else ():
        if max(map(abs, weights["head.bias"])) > LIMIT and not history.tells(r"head\.bias"):
            yield f"the script clamps to {LIMIT}, and ends with {weights['head.bias']}"


def changed_script_counts(history):
    thawed = [line for line in history.lines if not line["it"].frozen]
    moves = len({line["body"] for line in thawed or history.lines}) > 1
    if moves != bool(thawed) and (moves or max(line["rate"] for line in thawed[1:]) > RATE / 50):
        yield "a frozen layer has changed" if moves else "a layer that trains has not changed"


def schedule_ends_with_training(history):
    it = history.situation
    # With local steps, unequal sites learn of each other's samples only when a round ends.
    for lines in () if it.last_site == "smaller" and _is_local(history) else history.steps:
        if len({line["rate"] for line in lines if not line["doubtful"]}) > 1:
            yield f"the ranks have different rates in step {lines[0]['step'] + 1}"
    rates = [round(lines[-1]["rate"] / RATE, 6) for lines in history.steps]
    # Nobody knows how much of a stream is left, or which rates a longer run should have had.
    unknown = it.has("resume", "longer") or (
        it.loader in ("stream", "shards") and it.loop == "epochs" and not _is_unchanged(it))
    if it.schedule == "constant" or (unknown and history.tells("schedule")):
        return
    last = history.last
    planned = last.epochs * math.ceil(it.samples / (last.batch * last.accumulate * sum(last.ranks)))
    # After a resume with larger batches, a line may have so few points that its last is higher.
    highest = max(0.11, round(1 / planned, 6) if it.schedule == "linear" else 0)
    if not 0 <= rates[-1] <= highest or rates[-3] <= 0:
        yield f"the last of {len(rates)} rates are {rates[-5:]} of the peak"
    newest = {}
    for line in (line for line in history.lines if line["step"] > rates.index(max(rates))):
        # A resume with other sizes makes a new schedule, which has other points.
        key = line["rank"], line["it"].epochs, line["it"].batch, line["it"].ranks
        if it.last_site == "smaller":       # it has the first site's rate only in synchronous steps
            key += (line["it"].mode == "sync",)
        if line["rate"] > newest.get(key, RATE) + 1e-9 and not (
                it.schedule == "onecycle" and it.has("resume", "longer")):
            yield f"the rate climbs again in step {line['step'] + 1}"
        newest[key] = line["rate"]


def samples_weigh_alike(history):
    """In a synchronous step of whole batches, the gradient is the mean over all samples."""
    for lines in history.steps:
        it = lines[-1]["it"]
        whole = sum(it.ranks) if it.shrinks else len(lines)
        if it.mode == "sync" and it.codec == "none" and all(
                list(map(len, line["batches"])) == [size] * (count * whole // len(lines))
                for line in lines for size, count in [it.batches[line["site"]]]):
            wanted = fmean(sample % 7 - 3 for line in lines for sample in samples_of(line))
            for line in lines:
                if abs(line["probe"] - wanted) > (0.02 if it.precision == "bf16" else 1e-5):
                    yield f"step {line['step'] + 1} has the gradient {line['probe']}, not {wanted}"


def _counted(history):
    """The least and the most that the ledger may have as missing and as duplicated."""
    it, least, most = history.last, history.uses(False), history.uses(True)
    low = high = it.epochs
    if it.loop == "steps":      # its last pass may be open
        low, high = sum(least) // len(least), math.ceil(sum(most) / len(most))
        # A pass can begin while the one before still owes the samples of a lost site.
        high = max(high, 1 + sum(min((line["ends"] for line in lines), default=0)
                                 for lines in history.steps))
    return {"missing": [sum(max(low - n, 0) for n in uses) for uses in (most, least)],
            "duplicated": [sum(max(n - high, 0) for n in uses) for uses in (least, most)]}


def ledger_is_true(history):
    it, ledger = history.last, history.report.get("ledger")
    if not it.ported:
        return
    for name, (least, most) in _counted(history).items():
        if ledger[name] < least or (ledger[name] > most and it.loop == "epochs"):
            yield f"the ledger is {ledger}, but {least} to {most} samples are {name}"
    if it.loop == "epochs" and not ledger["missing"] and ledger["passes"] != it.epochs:
        yield f"the ledger is {ledger} after {it.epochs} epochs"


def training_has_its_length(history):
    it = history.last
    if (it.loop == "steps" or _is_unchanged(history.situation) and it.loader != "shards") and (
            len(history.steps) != it.epochs * EPOCH_STEPS):
        yield f"{len(history.steps)} steps in place of {it.epochs * EPOCH_STEPS}"
    missing, _ = _counted(history)["missing"]
    if missing and (_is_unchanged(history.situation) or not history.tells("missing|left out")):
        yield f"{missing} samples were left out without a notice"


def a_request_repeats_no_step(history):
    """An unchanged program that can save on request loses steps only to a death."""
    event, due = None, 0
    for line in history.log if history.situation.saves_on_request else ():
        if line["what"] == "event":
            is_death = Event(*(line[name] for name in Event._fields)).is_death
            event, due = line if line["can_save"] and not is_death else None, line["step"]
        elif line["what"] == "mended":
            event = None
        elif event and line["what"] == "step" and not line["mistaken"] and line["rank"] == 0:
            if line["step"] != due:
                yield f"after the event `{event['kind']}`, step {line['step'] + 1} follows {due}"
            due = line["step"] + 1


def one_version_trains(history):
    """All ranks have the same files and spec in a step, and `viaduct apply` tells the truth."""
    for lines in history.steps:
        if len(found := {number for line in lines for number in line["edition"]}) > 1:
            yield f"step {lines[0]['step'] + 1} has the editions {sorted(found)}"
    counted, told = {line["edition"][0] for line in history.lines}, None
    for line in history.log:
        if line["what"] == "event" and line["kind"] == "apply":
            told = None
        elif line["what"] == "trains":
            told = line["edition"]
            if line["failed"] in counted:
                yield f"edition {line['failed']} has failed before its first step, but has steps"
        elif line["what"] == "step" and told not in (None, line["edition"][0]):
            yield (f"edition {told} should train, but step {line['step'] + 1} of rank "
                   f"{line['rank']} has {line['edition']}")


def _losses(lines):
    return [fmean(line["losses"]) for line in lines]


def _is_mean_loss(value, lines):
    """Of equal batches. Others may count by rank or by sample."""
    sizes = [len(samples_of(line)) for line in lines]
    losses = _losses(lines)
    if len(set(sizes)) == 1 and not any(line["untold"] for line in lines):
        losses = [fmean(losses)]
    return value is not None and min(losses) * 0.999 <= value <= max(losses) * 1.001


def _is_last_step(history, step):
    """Nothing shows which step a queue has saved, so Viaduct counts its last (docs/limits.md)."""
    return step == len(history.steps) or (
        history.situation.saver == "marker" and step > len(history.steps))


def report_is_true(history):
    it, report = history.last, history.report
    if report["status"] != "completed" or not _is_last_step(history, report["steps"]):
        yield f"{report['status']} with {report['steps']} steps; the log has {len(history.steps)}"
    stored = [each["step"] for each in report["checkpoint"].get("stores", ())]
    if stored != [report["steps"]] * it.store:
        yield f"the stores have the steps {stored}"
    if not it.ported:
        return
    least, most = sum(history.uses(False)), sum(history.uses(True))
    if not least <= report["samples"] <= most:
        yield f"{report['samples']} samples; the log has {least} to {most}"
    rounds = (report.get("wan") or {}).get("rounds")
    if rounds is not None and rounds < report["steps"] and len(it.sites) > 1 and (
            not _is_local(history)):
        yield f"{rounds} exchanges for {report['steps']} synchronous steps"
    last = [line for line in history.lines if line["epoch"] == it.epochs - 1]
    loss = report["final"]["train_loss"]
    if last and it.loop == "epochs" and not _is_mean_loss(loss, last) and not any(
            each["kind"] == "partial_loss" for each in report["notices"]):
        yield f"the last epoch's loss is {fmean(_losses(last))}, not {loss}"


def metrics_are_true(history):
    """A line covers the steps since the line before it."""
    it, steps = history.situation, [line["step"] for line in history.metrics]
    if steps != sorted(set(steps)) or not _is_last_step(history, max(steps, default=0)):
        yield f"there are lines for the steps {steps} of {len(history.steps)}"
    if not it.ported:
        return
    first = steps[0] if it.has("takeover") else 0       # the earlier lines were on the lost disk
    for before, line in zip([first, *steps], history.metrics):
        lines = [each for lines in history.steps[before:line["step"]] for each in lines]
        if all(each["it"].mode == "sync" for each in lines) and (
                line["step"] - before > it.seal_every):
            yield f"there is no line between the steps {before} and {line['step']}"
        least, most = (sum(len(samples_of(each)) for each in lines if untold or not each["untold"])
                       for untold in (False, True))
        if lines and not least <= line["samples"] <= most:
            yield (f"the steps {before + 1} to {line['step']} have {least} to {most} samples, "
                   f"not {line['samples']}")
        if lines and not _is_mean_loss(line["loss"], lines):
            yield (f"the steps {before + 1} to {line['step']} have the loss "
                   f"{fmean(_losses(lines))}, not {line['loss']}")


OF_ONE_RUN = (sites_begin_equal, sites_end_equal, no_false_alarm, merges_last, constraints_hold,
              changed_script_counts, schedule_ends_with_training, samples_weigh_alike,
              training_has_its_length, a_request_repeats_no_step, ledger_is_true, report_is_true,
              metrics_are_true, one_version_trains)


def must_equal_torchrun(it):
    """The manual names the loaders that deal other batches than under torchrun."""
    other_batches = it.ported and (it.loader == "shards" or it.last_site != "equal" or (
        it.loader == "ragged" and it.framework in ("own", "lightning")))
    # With fewer ranks, a step's samples form other batches, and get other random numbers.
    other_batches |= it.shrinks and (it.dropout or it.buffers == "norm" or it.loader == "ragged")
    # Lightning's own resume starts its loader processes before it sets the sampler's epoch.
    other_batches |= (it.ported, it.framework, it.loader) == (False, "lightning", "workers") and (
        it.mistake != "none" or any(each.is_death or each.step + 3 > STEPS for each in it.events))
    return (_is_unchanged(it) and (it.mode, it.codec) == ("sync", "none") and it.seeds != "none"
            and not other_batches)


def must_equal_undisturbed(it):
    return bool(it.events) and it.ported and _is_unchanged(it)


def rounding(it):
    """As a part of the way that the weights have moved."""
    if sum(it.ranks) <= 2 and not it.shrinks:
        return 0
    return 0.1 if it.precision in ("bf16", "autocast") else 1e-4


def equals(history, other, tolerance):
    found, wanted, first = history.ends[0], other.ends[0], other.begins[0]
    moved = math.hypot(*(math.dist(wanted[name], first[name]) for name in first
                         if name.endswith("weight")))
    for name in wanted:
        if not (apart := math.dist(found[name], wanted[name])) <= tolerance * moved:
            yield f"{name} is {apart:.3g} apart, and the weights have moved by {moved:.3g}"
