"""The calls by which a framework's loop drives a run. Only this file knows the inside of Run."""
from __future__ import annotations

import base64
import copy
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Literal

from ..errors import EXIT_AGAIN, exit_now
from ..loop.position import EPOCHS
from ..loop.settings import check_agrees
from .guard import ResidencyGuard

if TYPE_CHECKING:
    from ..loop.data.loader import Loader
    from ..loop.run import Run

PIECE_BYTES = 8 << 20       # of one site in one exchange
RECORDED_BYTES = 64 << 10   # of one rank in a gather whose result each seal keeps


class Hooks:
    """More control over a run than a script needs. All ranks must make the same calls.

    It has no state of its own, and also works outside a run.

    Args:
        run: What `viaduct.join` returned.
        end_call: What the script calls instead of `run.leave()`, for the error that misses it.
        words: Replacements in the advice of notices and errors, such as for "in state=".

    Example:
        ```python
        hooks = Hooks(viaduct.join(model, state={"optimizer": optimizer}))
        ```
    """

    def __init__(self, run: Run, *, end_call: str | None = None,
                 words: Mapping[str, str] | None = None) -> None:
        self._run, self._parts = run, run._parts
        self._parts.notices.words.update(words or {})
        if end_call:
            run._end_call = end_call

    # ---- ranks ----
    @property
    def ranks(self) -> Sequence[str]:
        """The ranks that have different samples, by names that outlast changes of the sites.

        Returns:
            "SITE/INDEX" for each, in the order of `run.rank`. It is the same object until sites go
                or come. SITE is empty outside a run and in a phase.

        Example:
            ```python
            site, _, index = hooks.ranks[run.rank].rpartition("/")
            ```
        """
        return self._parts.group.readers

    def weight(self, rank: str) -> float:
        """Gives the weight of a rank's gradient in the next average.

        Args:
            rank: One of `ranks`.

        Returns:
            1, unless the shares of `data.sources` need another weight.

        Example:
            ```python
            total = sum(map(hooks.weight, hooks.ranks))
            ```
        """
        return self._parts.group.weight_of(rank.rpartition("/")[0])

    # ---- the loop ----
    def epochs(self, count: int | None, *, strict: bool = True) -> Iterator[int]:
        """Loops as `run.epochs` does, but does not compare the count with the spec.

        Args:
            count: The number of epochs, or None if the framework leaves the loop by itself.
            strict: Whether to report an epoch that does not read its batches to the end.

        Returns:
            The numbers of the epochs. After a restart, the first `next()` restores the state, and
                the first batch restores it once more.

        Example:
            ```python
            for epoch in hooks.epochs(None):
                if not trainer.train_epoch(loader):
                    break
            ```
        """
        return self._run._epochs(count) if strict else self._unchecked_epochs(count)

    def _unchecked_epochs(self, count: int | None) -> Iterator[int]:
        for epoch in self._run._loop(EPOCHS, count):
            self._run._feeds.new_epoch()
            yield epoch

    def check_length(self, unit: Literal["steps", "epochs"], count: int | None, does: str) -> None:
        """Compares the framework's length with `train.steps` or `train.epochs` of the spec.

        Args:
            unit: Which of these keys.
            count: The framework's value, or None if it has none.
            does: Ends the error's sentence, after "but the script".

        Raises:
            ValueError: The spec has another value.

        Example:
            ```python
            hooks.check_length("steps", 500, "has max_steps=500")
            ```
        """
        check_agrees(unit, getattr(self._run._settings, unit), count, does)

    def plan_epochs(self, epochs: float, steps: int = 0) -> None:
        """Says what ends the framework's loop, so that its schedules can follow the samples.

        Args:
            epochs: The passes over the data, also with a fraction. 0 if a count of steps ends it.
            steps: What the framework has planned for these epochs, if it knows that.

        Example:
            ```python
            hooks.plan_epochs(2.5, trainer.max_steps)
            ```
        """
        self._run._schedules.declare(epochs, steps)

    @property
    def epochs_read(self) -> float | None:
        """How far the data are, once the planned steps no longer show that.

        Returns:
            The epochs, with the present batch. None while sites and batches have been as planned,
                and for data without a length.

        Example:
            ```python
            done = step >= max_steps if hooks.epochs_read is None else hooks.epochs_read >= 2.5
            ```
        """
        return self._run._schedules.moved_place()

    def expect_steps(self, count: int) -> None:
        """Tells the terminal, the plan and `outer: auto` how long the run will be.

        Args:
            count: All steps, including those before a restart.

        Example:
            ```python
            hooks.expect_steps(trainer.max_steps)
            ```
        """
        self._parts.notices.expect(count)
        self._parts.position.last_step = count

    def end_round(self) -> None:
        """Ends the step after `optimizer.step()`. With local steps, the sites merge their weights.

        Example:
            ```python
            hooks.end_round()
            evaluate(model)     # all sites have the same model
            ```
        """
        self._parts.steps.end_round()

    @property
    def step_ends_round(self) -> bool:
        """Whether the sites are due to talk in the present step or at its end.

        Returns:
            True in each synchronous step, and in the last local step of a round.

        Example:
            ```python
            cursors = run.gather(cursor) if hooks.step_ends_round else [cursor]
            ```
        """
        outer = copy.copy(self._parts.weights.outer)
        if outer is None:
            return True
        outer.count_step()
        return outer.is_due(self._run.step + 1)

    # ---- restarts ----
    @property
    def restoring(self) -> bool:
        """Whether a restarted script is still on its way to the saved step.

        Returns:
            True until that step begins. The other sites do not repeat this part of the script.

        Example:
            ```python
            if not hooks.restoring:
                seeds = hooks.gather(seed)
            ```
        """
        return bool(self._parts.position.goal)

    def finish_restore(self) -> None:
        """Ends `restoring` if the framework finds that no step is left. Otherwise it does nothing.

        Example:
            ```python
            for epoch in hooks.epochs(None):
                if trainer.is_done:
                    hooks.finish_restore()
                    break
            ```
        """
        self._parts.start.arrive()

    def restart(self, why: str) -> None:
        """Starts this site's script again, from its newest seal. Outside a run it does nothing.

        Args:
            why: The reason, for the rank's log. One rank alone may make this call.

        Example:
            ```python
            if run.rank == 0 and log is None:
                hooks.restart("this rank must open the log")
            ```
        """
        if self._run._link:
            print(f"viaduct: starts again: {why}", flush=True)
            exit_now(EXIT_AGAIN)

    # ---- data ----
    def pass_length(self, loader: Loader, ranks: int) -> int:
        """Gives the length that a loader would have with another number of ranks.

        Args:
            loader: What `run.loader` returned, for data with a length.
            ranks: Usually those of the spec, so that each restart plans the same schedule.

        Returns:
            The batches of one rank in one pass.

        Example:
            ```python
            steps = epochs * hooks.pass_length(loader, sum(launch().ranks.values()))
            ```
        """
        return loader.length_for(ranks)

    def end_pass(self, loader: Loader) -> None:
        """Ends an epoch's pass, for a framework that counts batches instead of reading to the end.

        Args:
            loader: What `run.loader` returned. Drop its iterator first.

        Example:
            ```python
            del batches
            hooks.end_pass(loader)
            ```
        """
        self._run._feeds.ended(loader)

    def show_batch(self, batch: object) -> None:
        """Shows a batch of the framework's own loader to the checks and the export.

        Args:
            batch: A tensor, or a tuple or dict of tensors, before the model gets it.

        Example:
            ```python
            hooks.show_batch({"input_ids": tokens})
            ```
        """
        self._run._feeds.delivered(batch)

    # ---- values ----
    def gather(self, data: bytes) -> dict[str, bytes]:
        """Gathers bytes of any size from all sites. `guard` does not check them.

        Args:
            data: Of this rank.

        Returns:
            The bytes of each of `ranks`, in order. Those of a site that has just gone are missing.

        Raises:
            RuntimeError: The script is `restoring`, so no other site would answer.

        Example:
            ```python
            answers = [json.loads(each) for each in hooks.gather(text.encode()).values()]
            ```
        """
        if self.restoring:
            raise RuntimeError("Hooks.gather was called on a restart's way to its step, where no "
                               "other site answers. Use Hooks.gather_recorded or run.gather here.")
        piece = PIECE_BYTES // self._run._site.size
        parts: dict[str, list[bytes]] = {}
        at, more = 0, True
        while more:
            mine, at = data[at:at + piece], at + piece
            result = self._parts.comm.exchange(
                "gather", fields={"bytes": len(mine), "more": at < len(data)}, data=mine)
            for site, note in result.sites.items():
                first = 0
                for i, fields in enumerate(note.fields["readers"]):
                    end = first + fields["bytes"]
                    parts.setdefault(f"{site}/{i}", []).append(note.data[first:end])
                    first = end
            more = any(fields["more"] for fields in result.readers.values())
        return {rank: b"".join(parts[rank]) for rank in result.readers}

    def gather_recorded(self, data: bytes) -> list[bytes] | None:
        """Gathers where a restart repeats the script: outside the loop, or as an epoch begins.

        Each seal keeps the result, and a restart gets it again. `guard` does not check the bytes.

        Args:
            data: Of this rank, at most 64 KiB.

        Returns:
            Each rank's bytes. At any other place it gathers nothing, and returns None.

        Example:
            ```python
            parts = hooks.gather_recorded(data) or list(hooks.gather(data).values())
            ```
        """
        if not self._parts.position.is_repeated():
            return None
        if len(data) > RECORDED_BYTES:
            raise ValueError(
                f"a gather of {len(data)} bytes comes before the first batch of an epoch. A "
                f"restart repeats that part of the script, so the limit there is {RECORDED_BYTES} "
                "bytes. Gather sums instead of predictions, or evaluate after the epoch's batches. "
                "Or use `parallel: torchrun` in the spec, with the unchanged program.")
        return list(map(base64.b64decode, self._run._gather(base64.b64encode(data).decode())))

    def gather_in_site(self, data: bytes) -> list[bytes]:
        """Gathers from all processes of this site, including those that share their samples.

        Args:
            data: Of this process.

        Returns:
            The bytes of each, by its rank in `torch.distributed`.

        Example:
            ```python
            folder = hooks.gather_in_site(folder.encode())[0].decode()
            ```
        """
        return self._run._site.gather(data)

    def notice(self, kind: str, text: str) -> None:
        """Puts a notice on the terminal and into the report. Outside a run it is a warning.

        Args:
            kind: A name of 1 to 31 letters, digits and underscores.
            text: What has happened, and what the user can do.

        Example:
            ```python
            hooks.notice("state_not_named", "A restart resets the meter. Give it state_dict().")
            ```
        """
        self._parts.notices.tell(kind, text)

    @property
    def guard(self) -> ResidencyGuard | None:
        """The guard that checks `run.state`, `run.gather` and `run.log`.

        Returns:
            None if no source of the run is restricted.

        Example:
            ```python
            if hooks.guard:
                hooks.guard.allow_words("grad_norm")
            ```
        """
        egress = self._run._egress
        return ResidencyGuard._around(egress) if egress else None
