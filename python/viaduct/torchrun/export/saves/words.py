"""What the name of an entry says about its content. A save has no other description."""
from __future__ import annotations

import re
from collections.abc import Collection

from ....common.native.finite import is_parameter
from ....compress.finite import STATISTICS


def _any_of(words: str) -> re.Pattern[str]:
    return re.compile(f"(^|[^a-z])({words})([^a-z]|$)", re.IGNORECASE)


TRAINING_STATE = re.compile(r"(^|[^a-z])(opt|optim|optimizers?|scheduler|rng)([^a-z]|$)")
# A scaler is no model, but it may be that of the inputs, which the model needs.
SCALER = re.compile(r"(^|[^a-z])scaler([^a-z]|$)")
NO_MODEL = re.compile(f"{TRAINING_STATE.pattern}|{SCALER.pattern}")
# "opt" is also a model's name, and an optimizer with that name still has param_groups.
STATE_ENTRY = re.compile(r"(^|[^a-z])(optim|optimizers?|scheduler|rng)([^a-z]|$)")
STATE_KEY = re.compile(r"optim|optimizers?|optimizer_state(_dict)?")
AVERAGE = _any_of(r"(model)?ema(model)?|swa|shadows?|avg|averaged?|averages|polyak")

_MEASURES = r"(lr|metric|score|acc|accuracy|ppl|perplexity|grad|sched)s?|loss(es)?|learning_rate"
_MEASURE = _any_of(_MEASURES)
# A loss may have a gradient, and a learned scalar none, so only its name shows a mere record.
# Lightning keeps its records in `callbacks` and `loops`.
RECORD = _any_of(_MEASURES + r"|(step|epoch|iter|iteration|update|token|sample|count|best|val|valid"
                 r"|eval|test|callback|loop|result|seed|second|timestamp)s?|history|time"
                 r"|elapsed|decay|version|confusion|scaler\._?scale")
_SETTINGS = _any_of(r"(arg|config|cfg|hparam|hyper_?parameter|option|setting|flag)s?")
# One of these among the names of a file shows that it is a report, or has settings.
_REPORT = _any_of(_MEASURES + r"|(epoch|step|iter|iteration|reward|timing|seed)s?|betas|f1|auc"
                  r"|r?mse|mae|bleu|rouge|wer|m?iou|precision|recall|summary|report|progress"
                  r"|runtime|dropout|batch_size|weight_decay|^params")
_MEASURED_KEY = re.compile(r"\.(.*[^a-z])?(top_?[15]|ece|dice|psnr|ssim|auroc)([^a-z]|$)",
                           re.IGNORECASE)
# It is fitted to a measure, and may be named after it, as `f1_threshold` is.
CALIBRATION = re.compile(r"(^|[^a-z])(temperature|threshold)s?$", re.IGNORECASE)
_DATA = (r"(sample|example|input|output|target|label|image|img|prompt|prediction|pred|logit|feature"
         r"|latent|observation|episode|transition|rollout|dataset|loader|dataloader|sampler|cache"
         r"|queue|row)s?|batch(es)?|noise|replay|buffer|memory|data|obs|x|y|z")
_SAMPLES = _any_of(_DATA)
# The last word of a key names the thing: `last_batch` is a batch, but `input_offset` is no input.
_HEAD = re.compile(rf"(^|[^a-z])({_DATA}|train|logs?)(_state|_state_dict)?[^a-z.]*(\.|$)",
                   re.IGNORECASE)
_STATISTIC = re.compile(
    r"(^|[^a-z])((mean|mu|std|stdev|stddev|sigma|var|variance|cov|covariance|median|min|max|scale"
    r"|shift|temperature|threshold|center|centroid|prototype|component|codebook)s?)[_\d.]*$",
    re.IGNORECASE)
_OF_ACCELERATION = re.compile(r"(^|\.)(mean|std)_acc$", re.IGNORECASE)
_FITTED = re.compile(r"(^|[^a-z])(temperature|threshold|scale|shift)s?$", re.IGNORECASE)
# These words of a report may also describe data: `acc` is an acceleration, and `score` a target.
_AMBIGUOUS = re.compile(r"(?<![a-z])(acc|score|summary|param|seed|epoch|step|iter)s?(?![a-z])",
                        re.IGNORECASE)
_HELD_OUT = _any_of(r"val|valid|test|eval")
# `log` must end a key, because `log_acc_mean` may be the mean of a logarithm.
CURVES = re.compile(r"(^|[^a-z])((history|curves?|vs)([^a-z]|$)|logs?\.)", re.IGNORECASE)
# Such names rather have a value for each sample: `y_train_std` is a standardized column.
_PER_SAMPLE = _any_of(r"train|val|valid|test|eval|(pred|prediction|latent|embedding)s?|batch(es)?"
                      r"|temperatures?")
_NUMBERED = re.compile(r"\.\d+(\.|$)")
# The place in a training. `n_iter` and `best_epoch` may also describe a fitted calibration.
_COUNTER = re.compile(r"(global|train|current)?[_/]?(step|epoch|it|iter|iteration|update|episode)"
                      r"(_idx)?|current_steps", re.IGNORECASE)
RESULTS = _any_of(r"(result|metric|score)s?")
_STATS = _any_of(r"stats|statistics")
_NORMALIZER = _any_of(r"norm|normali[sz](er|ation|e)|standardi[sz]er|scaler|rms|whitening|pca")
_OF_FEATURES = _any_of(r"(norm|normali[sz]er|scaler|opt|kwarg|param)s|calib(ration)?|conf|hps?|hyp"
                       r"|hyper_?params?|agent|criterion|early_?stop(ping|per)?")


def is_of_layer(path: str) -> bool:
    return is_parameter(path) or path.endswith((*STATISTICS, "num_batches_tracked"))


def may_be_normalizer(stem: str) -> bool:
    """Returns whether the name of a file suggests a normalizer."""
    return any(each.search(stem) for each in (_STATISTIC, _NORMALIZER, _STATS))


def is_statistic(path: str) -> bool:
    """Returns whether it names a statistic of data or outputs (`obs_rms.mean`), not of progress."""
    key = path.rpartition(".")[2]
    return not _MEASURE.search(path) and bool(_STATISTIC.search(path) or (
        _NORMALIZER.search(path) and not _SAMPLES.search(key if key != path else "")
        and not RECORD.search(path)))


def is_other_than_model(path: str) -> bool:
    """Returns whether it names a statistic or samples. Not a record, as `best` may be a model."""
    entry, _, key = path.rpartition(".")
    return is_statistic(path) or bool(_SAMPLES.search(entry or key)) or (
        may_be_statistic(path, True) and not is_of_log(path, False))


def is_of_training(path: str) -> bool:
    """Returns whether it names a record, a setting or samples."""
    return not is_statistic(path) and any(each.search(path) for each in (RECORD, _SETTINGS, _HEAD))


def may_be_samples(path: str) -> bool:
    return bool(_SAMPLES.search(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", path)))     # ReplayBuffer


def is_clear_statistic(path: str, is_vector: bool) -> bool:
    """Returns whether its last word names a statistic, and it is not one of a list of records."""
    return bool(_STATISTIC.search(path)) and not (
        _NUMBERED.search(path) or (is_vector and _PER_SAMPLE.search(path)))


def may_be_statistic(path: str, is_vector: bool) -> bool:
    """Returns whether it is named like a statistic, even of a measure, outside a list."""
    return bool(_STATISTIC.search(path) or (is_vector and _OF_ACCELERATION.search(path))) and (
        not _NUMBERED.search(path.rstrip("0123456789.")))


def may_be_per_sample(path: str, is_vector: bool) -> bool:
    """Returns whether it may describe single samples, as `last_batch.score_max` does."""
    entry = path.rpartition(".")[0]
    return bool((_HEAD.search(entry) and not (_MEASURE.search(entry) or _SETTINGS.search(entry)))
                or (is_vector and _PER_SAMPLE.search(path)))


def is_of_log(path: str, fits: bool) -> bool:
    """Returns whether its name leaves no doubt that the model needs none of it.

    fits: whether its size fits the model, so that it may be a calibration.
    """
    plain = re.sub(r"(?i)(grad|param|weight)_norm|loss_scale", "", path)
    is_record = _HELD_OUT.search(path) or shows_report(_AMBIGUOUS.sub("", path))
    return bool(is_record or CURVES.search(path)) and not (
        _NORMALIZER.search(plain) or (fits and _FITTED.search(plain)))


def shows_report(path: str) -> bool:
    return bool(_REPORT.search(path) or _MEASURED_KEY.search(path))


def is_numbered(path: str) -> bool:
    """Returns whether it belongs to one of a list of records."""
    return bool(_NUMBERED.search(path))


def of_steps(paths: Collection[str]) -> set[str]:
    """Returns the paths in those records of a list that name their step or epoch.

    Another list may have an entry for each class, head or sample.
    """
    records = {path: path[:found.end()] for path in paths if (found := _NUMBERED.search(path))}
    counted = {record for path, record in records.items()
               if _COUNTER.fullmatch(path[len(record):])}
    return {path for path, record in records.items() if record in counted}


def _is_term(key: str) -> bool:
    """Returns whether it has only words of the trade, and so names no person."""
    terms = RECORD, _SAMPLES, _PER_SAMPLE, _STATISTIC, _STATS, _NORMALIZER
    return all(
        shows_report(f".{word}") or (word.isalpha() and any(each.search(word) for each in terms))
        for word in re.split(r"[\W_]+", key.strip("_")))


def _has_features(owner: str) -> bool:
    """Returns whether the keys below it are features or settings, as in `norm` or `data_stats`."""
    return not _MEASURE.search(owner) and (
        any(each.search(owner) for each in (_NORMALIZER, _OF_FEATURES, _SETTINGS))
        or any(may_be_normalizer(key) and _is_term(key) for key in owner.split(".")))


def of_tables(paths: Collection[str], top: str = "") -> set[str]:
    """Returns the paths in tables whose rows may be people or samples.

    A table has two such rows as in `wages.alice.mean`, or three as in `wages.alice`. A table of
    measures needs only one such row beside another row.

    top: the stem of the file, whose own keys the program has chosen.
    """
    columns: dict[tuple[str, str], dict[str, tuple[str, ...]]] = {}
    flat: dict[str, list[str]] = {}
    for path in paths:
        owner, _, key = path.rpartition(".")
        if owner == top or (_has_features(owner) and not shows_report(f".{key}")):
            continue
        columns.setdefault((path.partition(".")[0], key), {})[path] = tuple(
            each for each in owner.split(".")[1:] if not _is_term(each))
        if not (_is_term(key) or _STATISTIC.search(key)):
            flat.setdefault(owner, []).append(path)
    tables = {path for rows in flat.values() if len(rows) > 2 for path in rows}
    for (entry, key), cells in columns.items():
        names = set(cells.values())
        # A person may be named like a term, as Max is. So among measures, one other name suffices.
        if len(names if shows_report(f"{entry}.{key}") else names - {()}) > 1:
            tables.update(cells)
    return tables
