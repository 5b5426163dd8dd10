"""Brings a restarted script back to the state of a seal or a checkpoint."""
from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable, Iterator, Mapping

from ...common.checkpoint.labels import Label
from ...common.local_steps.outer import Outer, OuterState
from ...common.native.link import Link
from ...common.settings import Settings
from ...errors import WITHHELD, may_leave_site
from ..checkpoint.state_sync import Outcome
from ..errors import DataError
from ..notices import Notices
from ..position import Position
from ..progress import Progress
from ..settings import rehearsal_orders
from ..state.capture import State
from ..state.changes import Changes
from ..state.edits import OtherScriptError
from ..state.reader import Source
from ..sync.communicator import Communicator
from ..sync.exchange.group import Group
from ..sync.gradients.grad_hooks import draws, flat
from ..sync.merges.companion_merge import Followers
from .change_notices import notices_of
from .reunion import reunite
from .snapshots import Snapshots

WRONG_REQUEST = -2      # of viaduct.h; the run exits with code 2


class Start:
    """Of a process that begins with the script's first state, and so has nothing to restore."""

    resumed = False
    repeats = False     # the site goes on from its own seal, without a meeting

    @property
    def is_epoch_trained(self) -> bool:
        """Whether the present epoch comes without batches, only for the code around them."""
        return False

    def expect_epochs(self, count: int) -> None:
        """The script itself, and no framework, is about to loop over epochs."""

    def loop_begins(self, count: int | None, at: int) -> None:
        """Collective. The script enters a loop that is not skipped, at the index `at`."""

    def arrive(self) -> None:
        """Collective. The script is where a seal can lie. Only the first call restores."""

    @contextlib.contextmanager
    def refusing_other_data(self) -> Iterator[None]:
        """Other data before the first step of a resume are a wrong request, not a failed run."""
        yield


class Resume(Start):
    """outcome: of the meeting that chose the state, if there was one."""

    resumed = True

    def __init__(self, settings: Settings, label: Label, outcome: Outcome, *,
                 open_state: Callable[[Label], Source], link: Link,
                 state: State, named: Mapping[str, object], snapshots: Snapshots,
                 position: Position, progress: Progress, group: Group, comm: Communicator,
                 notices: Notices, followers: Followers) -> None:
        self._settings, self._label, self._open = settings, label, open_state
        self._outcome, self._members, self._borrowers = outcome, outcome.members, outcome.borrowers
        self.repeats = not outcome.members
        self._state, self._named, self._snapshots = state, named, snapshots
        self._position, self._progress, self._followers = position, progress, followers
        self._link, self._group, self._comm, self._notices = link, group, comm, notices
        # All sites begin together. One that restarts or comes in must go on as the others do.
        self._may_differ = label["generation"] != link.generation
        self._changes: Changes | None = None

    def loop_begins(self, count: int | None, at: int) -> None:
        if goal := self._position.goal:
            self._check_count(goal["count"], count)
            self._restore(arrived=goal["final"] or (count is not None and at >= count))

    def arrive(self) -> None:
        if self._position.goal:
            self._restore(arrived=True)

    @contextlib.contextmanager
    def refusing_other_data(self) -> Iterator[None]:
        try:
            yield
        except GeneratorExit:       # also at the exit of Python, when DataError is None already
            raise
        except (DataError, OtherScriptError) as why:
            if self._members and self._progress.step == self._label["step"]:
                text = why if not self._settings.restricts or may_leave_site(why) else WITHHELD
                self._link.fail(f"site {self._settings.site}: {text}", WRONG_REQUEST)
            raise

    def _restore(self, arrived: bool) -> None:
        """arrived: the script is at the seal's place. Until then it may change its state."""
        settings, label = self._settings, self._label
        reseed = zlib.crc32(f"{settings.seed} {label['step']} {self._group.reader}".encode())
        source = self._open(label)
        if self._may_differ and not self._changes:
            self._changes = self._state.changes_since(source)
        with self.refusing_other_data():
            saved, pending = self._state.restore(source, reseed, not arrived, self._changes)
            if source.is_checkpoint:
                source.close()      # an encrypted one holds processes and memory
            loaders = self._snapshots.load_loaders(saved, self._may_differ)
            borrows = settings.site in self._borrowers
            self._snapshots.load(saved, pending, borrows)
        is_own = saved["who"][0] == settings.site
        shares = is_own and not borrows
        if shares:
            self._snapshots.share_tallies(source, self._group.site,
                                          dict(label["members"])[settings.site])
        if self._members:
            self._progress.note_saved(label["step"])
            self._comm.note_saved()
            self._group.set_members(label["members"])       # as the restored loaders know them
            self._comm.note_meeting(self._members, self._borrowers)
            before = dict(label["members"]).keys()
            enters = settings.site not in before and not before.isdisjoint(dict(self._members))
            self._snapshots.take_over(saved, enters, self._may_differ)
        news = loaders.follow() if loaders else []
        if arrived and not source.mine:
            self._tell_copies()
        if arrived:
            self._tell_changes(news, source.is_checkpoint)
            self._position.reach_goal()
            if self._members and self._outcome.bases is None and any(saved["tally"]["sealed"]):
                self._note_unrestored(saved["outer"], has_losses=shares or (is_own and source.mine))
            if settings.local:
                self._tell_sealed_losses(is_own)
            self._follow_mode(saved["outer"])

    def _note_unrestored(self, outer: OuterState | None, has_losses: bool) -> None:
        present = dict(self._members or ()).keys() - ([] if has_losses else [self._settings.site])
        merged_step = self._label["step"] - (outer["steps"] if outer else 0)
        self._comm.note_unrestored(merged_step, dict(self._label["members"]).keys() - present)

    def _tell_sealed_losses(self, is_own: bool) -> None:
        """Collective. Only the coordinator knows whether they have a line already. So they must
        come with their own step, and the next round may name a later one."""
        if self._outcome.bases is not None:     # Sealing.meet() has told them
            self._snapshots.drop_sealed_losses()
        elif self._members and not rehearsal_orders().get("between_lines"):
            self._comm.retell(is_own)

    def _tell_changes(self, of_data: list[str], is_checkpoint: bool) -> None:
        changes, self._changes = self._changes, None
        for text in of_data:
            self._notices.tell("data_changed", text)
        # After a rollback to seals, only what a script draws or measures can differ.
        if changes and not (is_checkpoint or changes.is_edited):
            changes.kept = []
        for kind, text in notices_of(changes, self._settings.restricts) if changes else ():
            self._notices.tell(kind, text)

    def _follow_mode(self, outer: OuterState | None) -> None:
        """Collective. outer: of the saved run."""
        settings = self._settings
        if self._may_differ and settings.local and outer and (outer["steps"] or settings.overlap):
            made = outer["steps"]
            # A change that is in flight cannot be sent again with other weights.
            if settings.overlap or made < Outer(settings.local, {}).length(
                    self._progress.step - made):
                self._comm.note_cut_round()
        if outer and outer.get("residual") and not settings.density:
            self._notices.tell("sync_changed", "the run no longer uses top-k, and loses the part "
                               "of its changes that top-k has held back")
        if settings.local and not outer:
            self._notices.tell("sync_changed", "the run continues with local steps. Their outer "
                               "momentum begins at zero")
        elif outer and not settings.local:
            reunite(self._state, self._named, outer, settings.site in self._borrowers,
                    group=self._group, comm=self._comm, followers=self._followers)
            self._notices.tell("sync_changed", "the run continues with synchronous steps, from the "
                               "mean of the sites' weights and of their optimizers' moments")

    def _tell_copies(self) -> None:
        names = [key for key, value in self._named.items() if any(map(draws, flat([value])))]
        if names:
            self._notices.tell("state_copied", (
                f"the ranks of site {self._settings.site} took '{names[0]}' from another rank. If "
                "each rank must draw its own numbers or samples from it, they now draw the same. "
                "Use the default generators and run.loader, which stay apart"))

    def _check_count(self, was: int | None, count: int | None) -> None:
        """A count that the script computes from run.step would be lower after each restart."""
        if was != count and self.repeats:
            raise RuntimeError(f"the loop's count was {was}, and is {count} after a restart. "
                               "Give it the whole count: the loop skips what is done.")
        if was != count:
            self._notices.tell("length_changed", f"the loop's count was {was}, and is now {count}. "
                               "It includes what was trained before, so pass the total number")
