"""Ends steps, rounds and the run, and carries out what boundary.py decides."""
from __future__ import annotations

from collections.abc import Callable

from ...common.settings import Settings
from ..notices import Notices
from ..position import EPOCHS, STEPS, Position
from ..progress import Progress
from ..state.capture import State
from ..sync.communicator import Communicator
from ..sync.counts.metrics import Metrics
from ..sync.notes import LEAVE
from ..sync.overlap import Overlap
from ..sync.weights import Weights
from .boundary import STAGES, Action, Facts, checking, keeping
from .resume import Start
from .rollback import Rollback
from .sealing import Sealing
from .snapshots import Snapshots


class Steps:
    """Does a rank's work between two steps, and at the end of a round, a loop or the run.

    `sealing` is None outside a run, and `overlap` without overlap and top-k.
    """

    def __init__(self, settings: Settings, *, state: State, position: Position, progress: Progress,
                 comm: Communicator, metrics: Metrics, weights: Weights, overlap: Overlap | None,
                 snapshots: Snapshots, sealing: Sealing | None, start: Start,
                 notices: Notices, rollback: Rollback | None) -> None:
        self._rollback = rollback
        self._settings, self._state, self._notices = settings, state, notices
        self._position, self._progress, self._start = position, progress, start
        self._comm, self._metrics, self._weights, self._overlap = comm, metrics, weights, overlap
        self._snapshots, self._sealing = snapshots, sealing
        self._observers: list[Callable[[], None]] = [notices.tell_times]
        self._last_epoch: tuple[int, int] | None = None     # of a boundary; None: a round was cut

    def observe(self, after_boundary: Callable[[], None]) -> None:
        self._observers.append(after_boundary)

    def end_step(self) -> None:
        """Counts the step, if there was one."""
        if self._progress.averaged:
            self._progress.count_step()
            if self._overlap:
                self._overlap.note_length(self._position.last_step or self._notices.expected_steps,
                                          is_exact=self._position.kind == STEPS)
            self._metrics.end_step(self._progress.epoch)
            if self._weights.outer:
                self._weights.outer.count_step()

    def end_round(self) -> None:
        """Ends the round after an epoch or a loop, so that an evaluation sees the common weights.

        It is collective.
        """
        self.end_step()
        if not self._weights.hooks.computed:        # else an accumulation goes on
            self._metrics.samples.defer_unused()
        elif self._weights.outer:
            self._metrics.samples.note_unfinished()
        if self._weights.outer:     # else a rank that evaluates alone may come here
            self._last_epoch = None
        if self._overlap:
            self._overlap.end_pass(self._position.is_last(self._progress.step))
        else:
            self._weights.merge(last=False)
        self._weights.settle()

    def end_loop(self) -> None:
        """Ends a loop, so that the script may evaluate or save its model. It is collective."""
        self._metrics.samples.defer_unused()
        self.end_round()
        if self._rollback:
            self._rollback.check(self._overlap, at_once=True)
            self._weights.settle()

    def boundary(self) -> None:
        """Carries out what is due before the first batch of a step. It is collective."""
        self.end_step()
        first = not self._progress.begun
        if first:
            if not self._start.resumed:
                self._state.check()
            self._metrics.follow(self._state.optimizers())
            self._weights.begin(self._start.resumed)
        self._progress.note_boundary()
        if self._sealing:
            self._decide_and_act(self._sealing, first)
        elif self._weights.hooks.has_unchecked:
            self._snapshots.capture()       # finds the mistakes that a run would find
        self._last_epoch = self._epoch()
        for observer in self._observers:
            observer()

    def _epoch(self) -> tuple[int, int]:
        position = self._position
        return position.loop, position.at if position.kind == EPOCHS else 0

    def _decide_and_act(self, sealing: Sealing, first: bool) -> None:
        # The first boundary after a restart is that of the seal. A meeting asks for a new one.
        restored = first and self._start.repeats and sealing.is_sealed_here
        sealing.note_boundary()
        if self._settings.replay:
            self._comm.follow_record()
        done: list[Action] = []
        has_met_late = False
        for stage in STAGES:
            if self._rollback and stage is checking:
                facts = self._facts(sealing, first, restored)
                if not facts.round_open or facts.just_merged:
                    self._rollback.check(self._overlap, at_once=bool(checking(facts, done)))
            elif self._rollback and stage is keeping:
                self._rollback.begin()
            if self._settings.replay and stage is not checking:
                facts = self._facts(sealing, first, restored)
                if not facts.in_flight and (facts.round_open or stage is keeping) and (
                        self._comm.begin_recorded_resume(facts.round_open)):
                    sealing.seal()
                    sealing.meet()
                    has_met_late = stage is keeping
            actions = stage(self._facts(sealing, first, restored), done)
            if Action.END_ROUND in actions or Action.CHECK_FINITE in actions:
                self._weights.check_open_round()    # first, for a stop saves the round's seal
            for action in actions:
                self._act(action, sealing)
                done.append(action)
        # The recorded resume began with a whole boundary, which may have ended the round.
        if has_met_late and self._facts(sealing, False, False).round_due:
            self._decide_and_act(sealing, False)

    def _facts(self, sealing: Sealing, first: bool, restored: bool) -> Facts:
        settings, progress = self._settings, self._progress
        outer, overlap = self._weights.outer, self._overlap
        return Facts(
            step=progress.step, compared_step=progress.compared_step,
            saved_step=progress.saved_step, seal_every=settings.seal_every,
            checkpoint_every=settings.checkpoint_every, across=settings.across,
            first=first, restored=restored,
            save_asked=self._comm.save_asked, newcomers=self._comm.newcomers,
            pace=sealing.pace, sealed_step=sealing.sealed_step,
            epoch_ended=self._epoch() != self._last_epoch,
            round_left=outer.length(progress.step - outer.steps) - outer.steps if outer else 0,
            round_open=bool(outer and outer.is_open),
            round_due=bool(outer and outer.steps and (outer.is_due(progress.step) or (
                self._comm.must_commit and not (overlap and overlap.in_flight)))),
            in_flight=bool(overlap and overlap.in_flight),
            merge_due=bool(overlap and overlap.is_merge_due),
            just_merged=bool(overlap and overlap.has_just_merged))

    def _act(self, action: Action, sealing: Sealing) -> None:
        if action is Action.SEAL:
            sealing.seal()
        elif action is Action.END_ROUND and self._overlap and self._comm.must_commit:
            self._overlap.settle()
        elif action is Action.END_ROUND and self._overlap:
            self._overlap.end_due_round()
        elif action is Action.END_ROUND:
            self._weights.merge(last=False)
        elif action is Action.MERGE and self._overlap:
            self._overlap.merge()
        elif action is Action.CHECK_FINITE:
            with sealing.timed():
                self._weights.sound_digest(self._progress.step)
        elif action is Action.COMPARE:
            with sealing.timed():
                self._compare(last=False)
        elif action is Action.SAVE:
            sealing.save()
        elif action is Action.MEET:
            sealing.meet()
        else:
            raise AssertionError(action)

    def _compare(self, last: bool) -> None:
        news = self._weights.compare(self._progress.step, last)
        self._progress.note_compared()
        if news:
            self._notices.tell(*news)

    def leave(self) -> None:
        """Gives all sites the same weights, and saves them. It is collective."""
        self.end_step()
        self._weights.check_gradients()
        self._metrics.samples.defer_unused()
        if self._sealing is None:
            self._comm.exchange(LEAVE)
            return
        if self._weights.outer and self._weights.outer.is_open:
            if self._position.broke:
                self._notices.tell("round_left_open", (
                    "the script left its loop inside a round of local steps. Until run.leave(), "
                    "each site had weights of its own. "
                    "After a `break`, call run.leave() before you save"))
            if self._overlap:
                self._overlap.settle_last()
            else:
                self._weights.merge(last=True)
        elif self._overlap:
            self._overlap.tell_of_unsent()
        if self._rollback:
            self._rollback.end(self._overlap)
        self._compare(last=True)
        self._notices.expect(self._progress.step)
        self._comm.note_end()
        if self._settings.across:
            self._comm.roster.end(self._progress.step, {
                name: bits for name, (bits, _) in self._state.digest(False).items()})
        hooks = self._weights.hooks
        self._sealing.leave(has_gradients=hooks.accumulates and bool(hooks.kept()))
