"""Names what has changed in an own loop, and the way out of each kind of difference. Pure."""
from __future__ import annotations

from ...common.rehearsal.verdict import Result, summary_of

IN_FRAMEWORKS = (" With Accelerate, use accelerator.register_for_checkpointing(). With a Trainer "
                 "or Lightning, use an attribute of a callback.")
NAME_IT = ('Keep such a value in a dict, and name that: my = {"count": 0}; viaduct.join(model, '
           'state={..., "my": my}).' + IN_FRAMEWORKS)
SAMPLES = ("Take batches from run.loader(...), or name the script's own loader, sampler or "
           "generator in state=. Take each batch when its step needs it: one that was read ahead "
           "is in no snapshot.")
COMPUTED = ("The step uses a value that a restart does not restore, such as a counter, a carried "
            f"hidden state or a generator of the script's own. {NAME_IT}")
UPDATED = ("The gradients agree, so the code that follows run.average() uses a value that a "
           f"restart does not restore, such as a counter. {NAME_IT}")
UNREPEATABLE = ("Give each generator a fixed seed, and let no clock decide anything. On a GPU, "
                "each operation needs a deterministic kernel, also those of other libraries.")
FAILS = ("A restarted script runs from its first line, and then goes on inside its loop. Set each "
         "variable before the loop, and name in state= what the loop carries from step to step.")
ONE_SITE = ("With `parallel: script`, RANK, WORLD_SIZE and torch.distributed span one site, also "
            "inside libraries. Use viaduct.rank(), viaduct.world_size(), run.mean and run.gather, "
            "or run the unchanged script with `parallel: torchrun`.")
# By the kind of a line in the trace: the words before a value's name, and the way out.
KINDS = {
    "batch": ("", SAMPLES),
    "input": ("the model's input ", f"{SAMPLES} If the batches are right: {COMPUTED}"),
    "rate": ("", "It follows a schedule or a counter that a restart does not restore. Name the "
                 "schedule in state=, or compute the value from run.step."),
    "generator": ("the random number generator of ",
                  "After a restart the script draws other random numbers, often because it opens a "
                  "loader of its own again, or seeds by a counter. Use run.loader(...) and "
                  "run.step."),
    "named": ("the named value ", "Either its state_dict() lacks something, or it follows a value "
                                  f"that a restart does not restore. {NAME_IT}"),
    "unnamed": ("the state of ", "A restart begins it anew. Name it: viaduct.join(model, "
                                 'state={..., "NAME": it}).' + IN_FRAMEWORKS),
    "carried": ("the variable ", f"A restart begins it anew, and the script uses it. {NAME_IT}"),
    "loss": ("the ", COMPUTED),
    "gradient": ("the gradient of ", COMPUTED),
    "optimizer": ("the state of ", UPDATED),
    "last": ("the final weight ", UPDATED),
    "weight": ("the weight ", UPDATED),
}


def in_words(result: Result) -> Result:
    """Gives the fields `summary` and `way_out` for the result of the restarts."""
    kill, stop, after = result["kill_step"], result["stop_step"], result.get("after")
    if result["verdict"] == "same":
        return {"summary": f"same: {result['steps']} steps have the same bits with a kill in step "
                           f"{kill}, and a stop and a resume after step {stop}"}
    if not (found := result.get("difference")):
        return {"summary": summary_of(f"differs: the script fails after the {after}: "
                                      f"{result['error']}"), "way_out": FAILS}
    words, way_out = KINDS[found["kind"]]
    when = (f"{'after' if found['boundary'] else 'in'} step {found['step']}" if found["step"]
            else "before the first step")
    side = {None: "once more:  ", "kill": f"after a kill in step {kill}:",
            "resume": f"after a stop and a resume at step {stop}:"}[after]
    return {"way_out": way_out if after else UNREPEATABLE, "summary": summary_of(
        f"{'differs' if after else 'two undisturbed runs differ'}: {when}, {words}{found['name']}, "
        f"at rank {found['rank']}", f"undisturbed: {found['undisturbed'] or 'none'}",
        f"{side} {found['found'] or 'none'}")}
