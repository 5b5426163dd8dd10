"""A rank's steps: what happens at a boundary, what a seal keeps, and how the run ends."""
from __future__ import annotations

import contextlib
import dataclasses
import warnings
import zlib
from collections.abc import Collection, Iterator, MutableMapping
from typing import TYPE_CHECKING, Any

import torch

from ..errors import EXIT_AGAIN, WITHHELD, exit_now, may_leave_site
from .checkpoint import origin
from .checkpoint.manager import CheckpointManager
from .checkpoint.records import Label
from .checkpoint.state_sync import Outcome, StateSync
from .data.loader import Loader
from .errors import DataError, SourceError
from .mesh.site import Site
from .native.link import Totals
from .position import EPOCHS, Position
from .settings import Settings
from .state.capture import State
from .sync import drift
from .sync.exchanges import Exchanges, waiting
from .sync.grad_hooks import draws, flat
from .sync.group import Given, Heard, Team, Tensors
from .sync.late_outer import LateOuter
from .sync.metrics import Tally
from .sync.notes import LEAVE, Members, Note
from .sync.overlap import Rounds
from .sync.topk_exchange import CODED
from .sync.weights import Weights

if TYPE_CHECKING:
    from .checks.egress import Egress
    from .checks.rehearsal import Rehearsal

COMMITS_SAMPLES = ("average", "merge", CODED)
WRONG_REQUEST = -2      # of viaduct.h; the run exits with code 2


@dataclasses.dataclass
class Progress:
    """Equal on all ranks. With it, a boundary that is repeated does only what is left."""

    step: int = 0
    epoch: int = 0      # of the newest step
    compared_step: int = -1
    saved_step: int = 0
    samples: int = 0
    save_asked: bool = False    # by some site's timer
    newcomers: bool = False
    counted: bool = True        # every batch came from run.loader


class Steps:
    """All methods are collective. `keeper` is None outside a run."""

    def __init__(self, settings: Settings, site: Site, named: MutableMapping[str, Any],
                 share_buffers: bool) -> None:
        self.settings, self.site, self.named = settings, site, named
        self._has_origin = bool(settings.site) and origin.load_weights(site)
        self.state = State(site, site.model, named)
        modules = [value for value in named.values() if isinstance(value, torch.nn.Module)]
        self.team = Team(settings, site, self.state.parameters(), modules)
        self.team.sums.equalize()
        self.state.check()
        self.weights = Weights(settings, self.team, self.state, share_buffers,
                               [site.model, *modules], self.exchange)
        outer = self.weights.outer
        self.rounds = Rounds(self, outer) if isinstance(outer, LateOuter) else None
        self.position, self.progress, self.tally = Position(), Progress(), Tally()
        self.loaders: list[Loader] = []
        self.open_batches: dict[str, int] = {}      # own loaders: batches of the open pass
        self.keeper: CheckpointManager | None = None
        self.rehearsal: Rehearsal | None = None
        self.egress: Egress | None = None
        self.expected_steps: int | None = None
        self.averaged = False       # since the step began
        self.due = True             # a boundary must come before the next batch
        self.begun = False          # this process has passed a boundary
        self._start = Outcome(None, None)
        self._optimizers: list[torch.optim.Optimizer] = []

    # ---- the start ----
    def connect(self) -> Exchanges:
        """Joins the run. The state stays as it is until the script reaches its loop."""
        sums = self.team.sums
        chunks, own = (sums.chunks, sums.own) if self.team.across else ([], range(0))
        self.team.exchanges = Exchanges(self.settings, self.site, chunks, own,
                                        self.weights.buffers.size_bytes,
                                        self.team.codes.words if self.team.codes else ())
        return self.team.exchanges

    def find_start(self) -> None:
        """After connect()."""
        assert self.team.exchanges
        self.keeper = CheckpointManager(self.settings, self.site, self.team.exchanges.link,
                                        self.state.frozen)
        label, members, _ = self._start = self._meeting().after_start()
        if label:
            self.position.goal, self.progress.step = label["position"], label["step"]
            if label["step"]:
                self.weights.trust_samples()
        self.team.set_members(members or (label["members"] if label else []))
        others = [name for name in self.state.parameters() if name.startswith("state/")]
        if self._has_origin and others and not label:
            self.notice("from_model_only", "--from has loaded the model of viaduct.join. Weights "
                        f"in state=, such as '{others[0]}', begin as the script made them")

    def _meeting(self) -> StateSync:
        assert self.team.exchanges and self.keeper
        return StateSync(self.settings, self.site, self.team.exchanges, self.keeper)

    @property
    def resumed(self) -> bool:
        """Whether this process goes on from a seal or a checkpoint."""
        return self._start.label is not None

    def restore(self, arrived: bool) -> None:
        """arrived: the script is at the seal's place. Until then it may change its state."""
        label, members, borrowers = self._start
        assert label and self.keeper
        reseed = zlib.crc32(f"{self.settings.seed} {label['step']} {self.team.reader}".encode())
        source = self.keeper.open(label)
        own, pending = self.state.restore(source, reseed, early=not arrived)
        if source.is_checkpoint:
            source.close()      # an encrypted one holds processes and memory
        if len(own["loaders"]) != len(self.loaders):
            raise RuntimeError(f"the script had {len(own['loaders'])} loaders at step "
                               f"{label['step']}, and has {len(self.loaders)} now. Call "
                               "run.loader(...) once for each data set, before the loop.")
        with self.refusing_resume():
            for loader, state in zip(self.loaders, own["loaders"]):
                loader.load_state_dict(state)
        self.progress, self.open_batches = Progress(**own["progress"]), dict(own["batches"])
        self.tally = Tally(**own["tally"]) if own["who"] == self._who() else Tally()
        self.weights.watch.restore(own["gradients"], pending)
        if self.weights.outer and own["outer"]:
            self.weights.outer.load_state_dict(own["outer"])
            if self.rounds and own["who"][0] != self.settings.site:
                self.rounds.outer.drop_residual()
            if self.settings.site in borrowers:
                self.weights.outer.drop_steps()
        if members:
            self.progress.newcomers, self.progress.saved_step = False, label["step"]
            self.progress.save_asked = False
            self.team.set_members(label["members"])
            self._regroup(members, borrowers)
        if arrived and not source.mine:
            self._tell_copies()
        if arrived:
            self.position.goal = None

    @contextlib.contextmanager
    def refusing_resume(self) -> Iterator[None]:
        """Other data before the first step of a resume are a wrong request, not a failed run."""
        try:
            yield
        except GeneratorExit:       # also at the exit of Python, when DataError is None already
            raise
        except DataError as why:
            label, met, _ = self._start
            if self.team.exchanges and label and met and self.progress.step == label["step"]:
                text = why if not self.settings.restricts or may_leave_site(why) else WITHHELD
                self.team.exchanges.link.fail(f"site {self.settings.site}: {text}", WRONG_REQUEST)
            raise

    def _tell_copies(self) -> None:
        names = [key for key, value in self.named.items() if any(map(draws, flat([value])))]
        if names:
            self.notice("state_copied", (
                f"the ranks of site {self.settings.site} took '{names[0]}' from another rank. If "
                "each rank must draw its own numbers or samples from it, they now draw the same. "
                "Use the default generators and run.loader, which stay apart"))

    def check_count(self, count: int | None) -> None:
        """A count that the script computes from run.step would be lower after each restart."""
        assert self.position.goal
        was = self.position.goal["count"]
        if was != count and not self._start.members:
            raise RuntimeError(f"the loop's count was {was}, and is {count} after a restart. "
                               "Give it the whole count: the loop skips what is done.")
        if was != count:
            self.notice("length_changed", f"the loop's count was {was}, and is now {count}. It "
                        "includes what was trained before")

    def _who(self) -> list[Any]:
        return [self.settings.site, self.site.rank, self.site.size]

    # ---- exchanges ----
    def exchange(self, kind: str, said: dict[str, Any], data: bytes, values: Tensors,
                 between_sites: bool) -> Heard:
        """Also commits what is sealed, and notices sites that have gone or come."""
        if between_sites and self.rounds:
            self.rounds.make_way(kind)
        heard = self.take(self._give(kind, said, data, values, between_sites), between_sites)
        if between_sites and kind in COMMITS_SAMPLES:
            for i, loader in enumerate(self.loaders):
                loader.commit({who: each["loaders"][i] for who, each in heard.readers.items()})
            self._regroup([member for member in self.team.members if member[0] in heard.sites])
        return heard

    def give(self, kind: str, said: dict[str, Any], data: bytes, values: Tensors) -> Given:
        """Begins an exchange between the sites, which goes on while the script computes."""
        given = self._give(kind, said, data, values, True)
        assert self.team.exchanges
        self.team.exchanges.fetch_meanwhile()
        return given

    def _give(self, kind: str, said: dict[str, Any], data: bytes, values: Tensors,
              between_sites: bool) -> Given:
        said = {"kind": kind, "step": self.progress.step, **said}
        if between_sites and kind in COMMITS_SAMPLES:
            said.update(loaders=[loader.note() for loader in self.loaders], taken=self.tally.taken)
            self.tally.taken = 0
            if self.keeper and self.keeper.is_save_due:
                said["save"] = True
        if between_sites:
            said.update(self.tally.tell(), lr=self._lr())
        return self.team.give(Note(said, data), values,
                              self._totals(kind == LEAVE) if between_sites else None)

    def take(self, given: Given, between_sites: bool = True) -> Heard:
        """Ends an exchange. The caller tells the loaders."""
        heard = self.team.take(given)
        if between_sites and self.keeper:
            self.keeper.committed()
        self.progress.newcomers |= heard.newcomers
        if between_sites and given.note.kind in COMMITS_SAMPLES:
            self._check_sources(heard)
            self.progress.save_asked |= any("save" in each for each in heard.readers.values())
            self.progress.samples += sum(each["taken"] for each in heard.readers.values())
        return heard

    def _check_sources(self, heard: Heard) -> None:
        """The coordinator waits for their sites. But one that is back without its seals can only
        ask for a meeting. A synchronous step is then repeated after that meeting."""
        source = self.settings.awaited_source(heard.sites)
        if source and not heard.newcomers:
            raise SourceError(f"no site that may read source '{source}' takes part any more. "
                              "Resume the run when one is back, or set `away: skip` for it.")
        if source and not self.settings.local:
            print(f"viaduct: starts again: the step is repeated with source '{source}'", flush=True)
            exit_now(EXIT_AGAIN)
        if source:
            self.notice("source_away", f"this round of local steps lacks source '{source}', "
                        "because its site has lost those steps. Their samples are dealt again")

    def _totals(self, last: bool = False) -> Totals:
        sealed = self.keeper.newest if self.keeper else None
        label = sealed or self._start.label or {"step": 0, "epoch": 0}
        if last:
            return Totals(self.progress.step, self.progress.epoch, last=True)
        return Totals(label["step"], label["epoch"])

    def _lr(self) -> float | None:
        rate = self._optimizers[0].param_groups[0].get("lr") if self._optimizers else None
        return float(rate) if isinstance(rate, (int, float, torch.Tensor)) else None

    def _regroup(self, members: Members, borrowers: Collection[str] = ()) -> None:
        """The batches that `borrowers` had taken since their last commit are dealt again."""
        if members == self.team.members and not borrowers:
            return
        before, batch = self.team.members, self.global_batch()
        self.team.set_members(members)
        for loader in self.loaders:
            loader.regroup([reader for reader in self.team.readers
                            if reader.rpartition("/")[0] in borrowers])
        if members == before:
            return
        ranks = [", ".join(f"{name} ({size})" for name, size in each) for each in (before, members)]
        self.notice("global_batch_changed", f"the sites and their data ranks were {ranks[0]} and "
                    f"are now {ranks[1]}. " + (
                        f"A batch of all ranks has {self.global_batch()} samples instead of {batch}"
                        if batch else "The global batch changes with them, and the script's own "
                        "loader must deal the samples by run.rank and run.world_size"))

    def global_batch(self) -> int | None:
        """Samples in one batch of all readers, if run.loader makes them."""
        size = self.loaders[0].batch_size if self.loaders else None
        return size * len(self.team.readers) if size else None

    def notice(self, kind: str, text: str) -> None:
        """For the terminal and the report."""
        if self.team.exchanges:
            self.team.exchanges.link.notice(kind, self.progress.step, text)
        elif self.site.rank == 0:
            warnings.warn(text, stacklevel=2)

    def expect(self, steps: int) -> None:
        """Tells the terminal how long the run will be."""
        self.expected_steps = steps
        if self.team.exchanges:
            self.team.exchanges.link.value("viaduct.steps", steps, self.progress.step)

    # ---- boundaries ----
    def note_average(self) -> None:
        """The step under way has made an exchange."""
        self.averaged = True
        if self.position.kind == EPOCHS:
            self.progress.epoch = self.position.at
        elif self.loaders:
            self.progress.epoch = self.loaders[0].epoch

    def end_step(self) -> None:
        """Counts the step, if there was one."""
        if self.averaged:
            self.averaged, self.due = False, True
            self.progress.step += 1
            if self.weights.outer:
                self.weights.outer.steps += 1

    def end_round(self) -> None:
        """At the end of an epoch or a loop, so that an evaluation sees the common weights."""
        self.end_step()
        if self.rounds:
            self.rounds.settle()
        elif self.weights.outer and self.weights.outer.steps:
            self.weights.merge(last=False)

    def boundary(self) -> None:
        """Before the first batch of a step."""
        self.end_step()
        progress, outer, every = self.progress, self.weights.outer, self.settings.checkpoint_every
        rounds = self.rounds
        # The first boundary after a restart is that of the seal. A meeting asks for a new one.
        sealed = not self.begun and self.resumed and not self._start.members and (
            self.keeper is not None and self._is_sealed_here())
        must_seal = not self.begun or progress.step % self.settings.seal_every == 0
        if not self.begun:
            if not self.resumed:
                self.state.check()
            self._optimizers = self.state.optimizers()
            self.weights.buffers.remember()
        self.begun, self.due = True, False
        if self.keeper is None:
            if self.weights.watch.has_unchecked:
                self._capture()
            return
        if outer and outer.steps and outer.is_due(progress.step):
            if not sealed:
                self._seal()
            if rounds:
                rounds.end_due_round()
            else:
                self.weights.merge(last=False)
            sealed = must_seal = False
        elif rounds:
            rounds.merge_if_due()
            must_seal = must_seal and not rounds.in_flight
        joint = not outer or not outer.is_open
        saves = (joint or bool(rounds and rounds.has_just_merged)) and (progress.save_asked or (
            every > 0 and progress.step // every > progress.saved_step // every))
        if saves and not joint:
            self.weights.sound_digest(progress.step)
        if joint and progress.compared_step < progress.step and (saves or (
                self.team.across and drift.is_due(progress.step, progress.compared_step))):
            self._compare()
            sealed = False
        meets = joint and progress.newcomers
        if not sealed and (must_seal or saves or meets):
            self._seal(thorough=saves or meets)
        if saves:
            assert self.keeper.newest
            self.keeper.save(self.keeper.newest)
            progress.saved_step, progress.save_asked = progress.step, False
        if meets:
            self._welcome()
        if self.rehearsal:
            self.rehearsal.boundary()

    def _is_sealed_here(self) -> bool:
        assert self.keeper and self.team.exchanges
        return bool(self.keeper.newest and self.keeper.newest["round"] == self.team.exchanges.round)

    def _compare(self, last: bool = False) -> None:
        news = self.weights.compare(self.progress.step, last)
        self.progress.compared_step = self.progress.step
        if news:
            self.notice("weights_drifted", news)

    def _welcome(self) -> None:
        self.exchange("compare", {}, b"", {}, True)     # a meeting would not tell their losses
        assert self.keeper and self.keeper.newest
        members = self._meeting().welcome(self.keeper.newest, self._totals()._replace(meets=True))
        self.progress.newcomers = False
        self._regroup(members)
        self._seal()

    def _capture(self, thorough: bool = False) -> Any:
        outer, watch = self.weights.outer, self.weights.watch
        if self.egress:
            self.egress.check_state(self.named)
        snapshot = self.state.capture({
            "who": self._who(), "progress": dict(vars(self.progress)),
            "tally": dict(vars(self.tally)), "batches": dict(self.open_batches),
            "loaders": [loader.state_dict() for loader in self.loaders],
            "gradients": watch.kept(), "outer": outer.state_dict() if outer else None,
        }, watch.pending(), thorough)
        if watch.has_unchecked:
            watch.check_optimizers(self.named, self.notice)
        return snapshot

    def _label(self, final: bool) -> Label:
        assert self.team.exchanges
        progress, position = self.progress, self.position
        ledgers = [loader.ledger() or {} for loader in self.loaders if progress.counted]
        ledger = {key: sum(each[key] for each in ledgers) for key in ledgers[0]} if (
            ledgers and all(ledgers)) else None
        outer = self.weights.outer
        label: Label = {
                "generation": self.team.exchanges.link.generation,
                "round": self.team.exchanges.round, "step": progress.step,
                "epoch": progress.epoch,
                "members": self.team.members, "final": final, "position": position.describe(final),
                "summary": {"steps": progress.step, "batch": self.global_batch(), "ledger": ledger,
                            "epochs": ledger["passes"] if ledger and len(ledgers) == 1 else None,
                            "samples": progress.samples if ledger else None,
                            **(self.loaders[0].summary() if self.loaders else {})}}
        if outer and outer.is_open:
            label["steps_of"] = self.settings.site
        return label

    def _seal(self, final: bool = False, thorough: bool = False) -> None:
        assert self.keeper and self.team.exchanges
        self.tally.seal()
        self.keeper.seal(self._label(final), self._capture(thorough or final))
        self.team.exchanges.needed_from = self.team.exchanges.round

    # ---- the end ----
    def leave(self) -> None:
        """Commits the last step. It returns when this site's checkpoint of it is published."""
        if self.rehearsal:
            self.rehearsal.end()
        self.end_step()
        if self.keeper is None:
            self.exchange(LEAVE, {}, b"", {}, True)
            return
        assert self.team.exchanges
        if self.weights.outer and self.weights.outer.is_open:
            if self.position.broke:
                self.notice("round_left_open", "the script left its loop inside a round of local "
                            "steps. Until run.leave(), each site had weights of its own")
            if self.rounds:
                self.rounds.settle_last()
            else:
                self.weights.merge(last=True)
        elif self.rounds:
            self.rounds.tell_of_unsent()
        self._compare(last=True)
        self.tally.seal()
        self.expect(self.progress.step)
        self.keeper.leaves_at(self.progress.step)
        self.exchange(LEAVE, {}, b"", {}, True)
        self._seal(final=True)
        assert self.keeper.newest
        failure = self.keeper.save(self.keeper.newest, True).exception()
        if failure and self.site.rank:      # rank 0 has told the coordinator of its own
            raise failure
        waiting(self.team.exchanges.link.finish)
