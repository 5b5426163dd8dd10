"""One `viaduct apply` of a situation, which is held at a phase for a kill."""
import contextlib
import os
import signal

import harness
from situations import SITES
from stage import Broken

TRAINS, FAILED = 0, 3       # exit codes of `viaduct apply`


def _text(path):
    with contextlib.suppress(FileNotFoundError):
        return path.read_text()
    return ""


class Change:
    def __init__(self, conductor, event):
        self.conductor, self.stage, self.event = conductor, conductor.stage, event
        self.state, self.gates = conductor.dir / "state", conductor.it.gates(event)
        conductor.edits += 1
        self.old, self.new = conductor.edition, conductor.edits
        self.before = _text(self.state / "version").split()[0]
        self.command, self.has_told, self.was_resumed = None, False, False
        self.said = self.stage.folder / f"apply-{self.new}.out"
        self.rejoins = set()        # sites whose `viaduct join` may end because of the kill

    def play(self):
        event, conductor = self.event, self.conductor
        self.stage.write_edition(self.new, {"good": "", "fails": SITES}.get(event.detail,
                                                                            event.site))
        phase, _, back = event.phase.partition("-")
        first = self._close("trial" if back else phase) if phase else None
        self.command = self.stage.start(self.said.stem, "apply", conductor.dir,
                                        f"worker.env.EDITION='{self.new}'")
        if back:
            self._reach("trial")
            self._close(phase)
            first.unlink()
        if phase:
            self._reach(phase)
            self._kill()
            self._gate(phase).unlink()
            self._mend()
        self._wait("the apply is over, and all ranks wait", self._is_over)
        if not self.was_resumed:
            is_old = _text(self.state / "version").split()[0] == self.before
            conductor.edition = self.old if is_old else self.new
        self.stage.note(what="trains", edition=conductor.edition, failed=None)
        due = TRAINS if event.detail == "good" else FAILED
        if not event.victim and self.command.returncode != due:
            raise Broken("apply_works", f"it ended with {self.command.returncode}: "
                         f"{_text(self.said)[-300:]}")
        if not event.is_death and event.phase != "propose" and event.detail == "good" and (
                conductor.edition != self.new):
            raise Broken("apply_works", "the run has not taken a proposed change")

    # ---- the phases ----
    def _gate(self, phase):
        if phase == "trial":
            return self.stage.folder / f"hold-edition-{self.new}"
        at_site = phase in ("check", "place")
        home = self.conductor.homes[self.event.site] if at_site else self.conductor.dir
        return home / f"state/failpoint-version-{phase}-gate-1"

    def _close(self, phase):
        self._gate(phase).touch()
        return self._gate(phase)

    def _reach(self, phase):
        gate = self._gate(phase)
        self._wait(f"the apply is at the phase {phase}", lambda: self.conductor.held(
            self.event._replace(step=gate.name)) if phase == "trial" else _text(gate))

    def _wait(self, what, condition):
        return self.stage.expect(what, lambda: self._tend() or condition(), [
            each for name, each in self.conductor.commands.items() if name not in self.rejoins])

    def _tend(self):
        """What the operator does during any wait."""
        conductor = self.conductor
        is_asked = (self.state / "versions/pause").exists()
        # Only a framework saves at once. Any other program must come to its next save.
        if is_asked and conductor.it.framework not in ("trainer", "lightning"):
            conductor.gate(self.event.step).unlink(missing_ok=True)
        conductor.join({site for site in self.rejoins if conductor.commands[site].poll() == 0})
        if not self.has_told and self.command.poll() is not None:
            self.has_told = True
            self._note(self.command.returncode, " ".join(_text(self.said).split()))

    def _note(self, code, said):
        """A person's resume decides by itself, and a run that is gone leaves the outcome open."""
        if code >= 0 and not self.was_resumed and "has made no step so far" not in said:
            self.stage.note(what="trains", edition=self.new if code == TRAINS else self.old,
                            failed=self.new if code == FAILED else None)

    def _is_over(self):
        """In the order in which a start changes these files."""
        if not self.has_told or (self.state / "versions/proposed").exists():
            return False
        now = _text(self.state / "version")
        current, fallback = now.split()
        outcome = _text(self.state / f"versions/{current}/outcome")
        return ((fallback == "0" or outcome.startswith("trains"))
                and not (self.state / "versions/pause").exists()
                and any(self.conductor.held(self.event._replace(step=step)) for step in self.gates
                        if self.conductor.gate(step).exists()))

    # ---- the kill ----
    def _find(self):
        victim, site, commands = self.event.victim, self.event.site, self.conductor.commands
        if victim == "apply":
            return self.command.pid
        if victim in ("join", "run", "service"):
            return commands[site if victim == "join" else "run"].pid
        if victim == "rank":
            return next((line["pid"] for line in reversed(self.stage.log())
                         if line.get("site") == site and "pid" in line
                         and not harness.has_exited(line["pid"])), None)
        machine = site if site in commands and victim in ("agent", "parent") else "run"
        return max(((site in words, pid) for pid, words in self.stage.processes(machine) if (
            "viaduct.torchrun" in words if victim == "parent"
            else words[1:2] == [victim])), default=(0, None))[1]

    def _kill(self):
        if self.event.victim == "site":
            self.stage.cut_power(self.event.site)
            return
        pid = self._wait(f"there is a {self.event.victim}", self._find)
        with contextlib.suppress(ProcessLookupError):       # a rank that was ending anyway
            os.kill(pid, signal.SIGKILL)
        self.stage.expect(f"the {self.event.victim} dies", lambda: harness.has_exited(pid))

    def _bury_run(self):
        self.conductor.commands.pop("run").wait()
        self._wait("the run's processes end", lambda: not any(
            words[1:2] in (["agent"], ["coordinator"])
            for _, words in self.stage.processes("run")))

    def _mend(self):
        """Starts again what nothing else would."""
        conductor, victim = self.conductor, self.event.victim
        if victim in ("join", "site"):
            conductor.commands.pop(self.event.site).wait()      # its agent may train on
            conductor.join(self.event.site)
        elif victim in ("run", "service"):
            self.rejoins = set(conductor.commands) - {"run"}
            self._bury_run()
            words = conductor.first_words if victim == "service" else self._edit_for_resume()
            conductor.commands["run"] = self.stage.start("run", *words)
            conductor.join(conductor.away)      # such a start waits for all sites
            conductor.away = set()

    def _edit_for_resume(self):
        """Returns the command. The user takes a mistake back, and keeps a good change."""
        conductor, self.was_resumed = self.conductor, True
        conductor.edition = self.new if self.event.detail == "good" else self.old
        self.stage.write_edition(conductor.edition)
        self.stage.note(what="trains", edition=conductor.edition, failed=None)
        return ("run", conductor.dir / "spec.yaml", "--dir", conductor.dir, "--resume",
                f"worker.env.EDITION='{conductor.edition}'")
