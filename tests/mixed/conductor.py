"""Runs a situation as its operator. Each event comes while all ranks wait at the gate of a step."""
import hashlib
import json
import math
import os
import shutil
import signal

import harness
from change import Change
from mistake import Mistake
from situations import EPOCH_STEPS, ROUND_STEPS, away_after
from stage import SCRIPTS, Broken, Doubted, between, new_address, script_of


def under_torchrun(stage, it):
    """Returns the log of the script without its port."""
    settings = stage.write_settings(it, it.samples)
    stage.ends(stage.start(
        "torchrun", SCRIPTS / "start_torchrun.py", f"--nproc-per-node={sum(it.ranks)}",
        "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1",
        "--no-python", stage.python, script_of(it.but(parallel="torchrun")), settings,
        program=stage.python))
    return stage.log()


class Conductor:
    """`it` is the situation with the changes so far, and `dir` the present run directory."""

    def __init__(self, stage, situation):
        self.stage, self.it, self.samples = stage, situation, situation.samples
        self.dir, self.spec = stage.folder / "run", stage.write_spec(situation)
        self.homes = {site: stage.folder / f"site-{site}" for site in situation.joining}
        self.commands = {}      # by machine: "run", and the sites that join
        self.away = set()
        self.edition = self.edits = 1       # of the files that train; the highest so far
        self.first_words = ()
        self.epoch_steps = EPOCH_STEPS      # what the script plans with, if its data have no length
        self._mistake = Mistake(self)

    def play(self):
        try:
            self._play_events()
        except Broken as broken:
            if broken.args[0] == "completes" and (
                    self.it.saver == "queue" or (self.it.saver == "marker" and self.it.lists)):
                self._check_doubt(broken)
            if broken.args[0] != "completes" or not self._mistake.is_made:
                raise
            self._mistake.mend_and_resume()
        self._mistake.check_completed()

    def _check_doubt(self, broken):
        """The run must have stopped, and still have its newest copy."""
        stage = self.stage
        code = stage.code_of(self.commands["run"])
        if code != 3 or "accept: [file_in_doubt]" not in " ".join(stage.printed().split()):
            raise broken
        step = max(each["step"] for each in harness.events(self.dir, "checkpoint"))
        if not any(stage.folder.glob(f"*/ckpt/*/step-{step:08}")):
            raise Broken("no_save_is_lost", f"the copy of step {step} is gone")
        raise Doubted

    def resume_to_end(self, *words):
        for gate in self.stage.folder.glob("hold-*"):
            gate.unlink()
        self.commands = {}
        self._continue(*words)
        self.stage.ends(*self.commands.values())

    def _play_events(self):
        it, stage = self.it, self.stage
        stage.write_settings(it, self.samples)
        self._mistake.make_before(None)
        for event in it.events:
            for step in it.gates(event):
                self.gate(step).touch()
        late = set(it.sites) - {it.events[0].site} if it.has("late") else set()
        self.first_words = ("run", self.spec, "--dir", self.dir,
                            *["--managed"] * any(each.victim == "service" for each in it.events),
                            *["sync.between.wait=10m"] * bool(late and it.ported))
        self._start(*self.first_words)
        self.join(set(it.joining) - late)
        if it.ported:
            self.away = late
        elif late:      # an unchanged program begins only with all sites
            self._wait_for_sites({it.events[0].site}, "up")
            self.join(late)
        for event in it.events:
            held = self._wait(f"all ranks reach step {event.step}", lambda e=event: self.held(e))
            stage.note(what="event", can_save=held["can_save"], **event._asdict())
            self._mistake.make_before(event)
            getattr(self, f"_{event.kind}")(event, held)
            for step in it.gates(event):
                self.gate(step).unlink(missing_ok=True)
        stage.ends(*self.commands.values())

    def gate(self, step):
        return self.stage.folder / f"hold-{step}"

    def _wait(self, what, condition, **options):
        return self.stage.expect(what, condition, self.commands.values(), **options)

    def held(self, event):
        """The line of the last rank of the event's site, once all ranks wait."""
        held = {line["rank"]: line for line in self.stage.log() if line["what"] == "held"
                and line["step"] == event.step and not harness.has_exited(line["pid"])}
        sites = [site for site, ranks in zip(self.it.sites, self.it.ranks) for _ in range(ranks)
                 if self.it.ported or site not in self.away]    # a smaller world counts anew
        if held.keys() != {rank for rank, site in enumerate(sites) if site not in self.away}:
            return None
        return held[max(held, key=lambda rank: (sites[rank] == event.site, rank))]

    def _start(self, *words):
        address = self.dir / "state/coordinator.addr"
        address.unlink(missing_ok=True)
        self.commands["run"] = self.stage.start("run", *words)
        self._wait("the coordinator listens", address.exists)

    def _join_command(self, site):
        return self.stage.start(site, "join", "--token", self.dir / f"state/tokens/{site}.token",
                                "--dir", self.homes[site], *self._mistake.words_of_join(site))

    def join(self, sites):
        self.commands.update({site: self._join_command(site) for site in sorted(sites)})

    def _status(self):
        return json.loads(self.stage.ask("status", self.dir, "--json").stdout or "{}")

    def _site_names(self):
        """It waits for a coordinator that was killed, which local steps do not."""
        return self._wait("the coordinator answers", lambda: [
            each["name"] for each in self._status().get("sites", ())], every_s=0.2)

    def _wait_for_sites(self, sites, key):
        self._wait(f"the status has {key} for {sorted(sites)}", lambda: not sites or sites <= {
            each["name"] for each in self._status().get("sites", ()) if each.get(key)}, every_s=0.2)

    def _come_in(self, sites):
        """The others would otherwise end the run while these still start."""
        self._wait_for_sites(sites, "takes_part")
        self.away = self.away - sites

    def _stop(self):
        self.stage.ends(self.stage.start("user", "stop", self.dir), *self.commands.values())
        self.commands = {}

    def _continue(self, *words, new_spec=False):
        it = self.it
        self.stage.write_settings(it, self.samples, epoch_steps=self.epoch_steps)
        if it.applies:      # a resume would take the edit of an apply that has failed
            self.stage.write_edition(self.edition)
        self._start("run", self.dir / "spec.yaml", "--dir", self.dir, "--resume",
                    f"sync.between={json.dumps(between(it))}", *words)
        if new_spec and (it.layout, it.token) == ("joined", "single-use"):      # as the manual asks
            for site in it.joining:
                self.stage.ends(self.stage.start("user", "token", self.dir, "--site", site))
                self.homes[site] = self.homes[site].with_name(f"{self.homes[site].name}-new")
        self.join(it.joining)
        self._come_in(self.away)

    def _first_checkpoint(self):
        return min(int(path.name[len("step-"):]) for path in self.dir.glob("ckpt/a/step-*"))

    # ---- the events ----
    def _crash(self, event, held):
        (self.stage.folder / f"crash-{event.step}-{held['rank']}").touch()

    def _kill(self, event, held):
        machine = event.site if event.site in self.commands else "run"
        if event.detail == "site":
            self.stage.cut_power(machine)
            self.commands.pop(machine).wait()
            self._wait("the rank dies", lambda: harness.has_exited(held["pid"]))
            self.join(event.site)
            return
        pid = held["pid"]
        if event.detail != "rank":
            machine = machine if event.detail == "agent" else "run"
            _, pid = max(self._wait(f"there is a {event.detail}", lambda: [
                (event.site in words, pid) for pid, words in self.stage.processes(machine)
                if words[1:2] == [event.detail]]))
        accepted = None     # without its agent, a site can ask for no save at the next event
        if event.detail == "agent" and machine != "run" and self.it.saves_on_request:
            accepted = self.homes[machine] / f"state/agent-{machine}.accepted"
            accepted.unlink(missing_ok=True)
        os.kill(pid, signal.SIGKILL)
        self._wait(f"the {event.detail} dies", lambda: harness.has_exited(pid))
        if accepted:
            self._wait("a new agent is accepted", accepted.exists)

    def _apply(self, event, _held):
        self._can_ask(event.site)
        Change(self, event).play()
        self._wait_for_sites(set(self.it.sites) - self.away, "up")

    def _late(self, _event, _held):
        self.join(self.away)
        self._come_in(self.away)

    def _can_ask(self, site):
        """A site that has not yet found a restarted coordinator can ask for no save."""
        self._site_names()
        if self.it.saves_on_request:
            self._wait_for_sites({site}, "up")

    def _drain(self, event, _held):
        self._can_ask(event.site)
        command = self.commands.pop(event.site)
        # An own loop with a late site has a finite wait, but only until its first resume.
        if event.detail == "signal" and not (self.it.ported and self.it.has("late")):
            command.send_signal(signal.SIGTERM)
        else:
            self.stage.ends(self.stage.start("user", "drain", self.dir, "--site", event.site))
        self.stage.ends(command)
        self.away = away_after(self.it, event, self.away)
        self.join({event.site} - self.away)

    def _lose_disk(self, site):
        shutil.rmtree(self.homes[site])
        self.stage.wipe(site)

    def _return(self, event, _held):
        if event.detail == "empty-disk":
            self._lose_disk(event.site)
        self.join(event.site)
        self._come_in({event.site})

    def _replace(self, event, _held):
        self._can_ask(event.site)
        command = self.commands.pop(event.site)
        if event.detail == "drained":
            command.send_signal(signal.SIGTERM)
            self.stage.ends(command)
        self.stage.cut_power(event.site)
        command.wait()
        self._lose_disk(event.site)
        self.join(event.site)
        self._wait("the new machine is accepted",
                   (self.homes[event.site] / f"state/agent-{event.site}.accepted").exists)
        if self.it.ported:
            self._come_in({event.site})

    def _resume(self, event, _held):
        names = self._site_names()
        self._stop()
        self.it, words = self.it.after(event), []
        # Without a checkpoint, the run begins anew, so a correct script plans for the new sizes.
        if (event.detail in ("ranks", "batch") and self.it.loop == "epochs"
                and not harness.report(self.dir)["checkpoint"]):
            self.epoch_steps = math.ceil(self.samples / self.it.step_samples)
        if event.detail == "ranks":
            words = [f"sites.{names.index(self.it.sites[-1])}.ranks={self.it.ranks[-1]}"]
        elif event.detail == "back":
            words = ["--from", self._first_checkpoint()]
        elif event.detail == "store":
            for home in self.dir, *self.homes.values():
                shutil.rmtree(home / "ckpt", ignore_errors=True)
        self._continue(*words, new_spec=event.detail in ("ranks", "mode", "codec"))

    def _takeover(self, event, _held):
        home = self.homes[event.site]
        # A lone site with local steps makes no exchange inside its first round.
        if len(self.it.sites) > 1 or self.it.mode == "sync" or event.step >= ROUND_STEPS:
            self._wait("the site has heard that the run trains", (home / "state/mirror").exists)
        self.stage.cut_power("run")
        shutil.rmtree(self.dir)
        self.dir = self.stage.folder / f"hub-{event.step}"
        self._start("takeover", home, "--door", new_address(), "--dir", self.dir)
        # It would start a site that the next event ends before this.
        self._wait("the new hub has found its site", lambda: "changes to this hub" in (
            self.stage.folder / "run.out").read_text(errors="replace").rpartition("$ takeover")[2])
        for site in sorted(set(self.it.sites) - self.away - {event.site}):
            self.stage.ends(self._join_command(site))       # it hands the token over
        self.join(self.away)
        self._come_in(self.away)

    def _refuse(self, event, _held):
        again = "run", self.dir / "spec.yaml", "--dir", self.dir
        if event.detail == "live":
            for words in (again, (*again, "--resume", "checkpoint.keep=1"),
                          ("drain", self.dir, "--site", "z"), ("token", self.dir, "--site", "z")):
                self._is_refused(words, "spec.yaml", "state/job", "state/tokens/*")
            return
        self._stop()
        if event.detail == "spec":
            commands = [(*again, "--resume", "sync.between.codec=zip")]
            # Such a hub leaves --from to its sites, which have yet to join.
            if self.it.ported or self.it.layout != "hub":
                commands.append((*again, "--resume", "--from", 1000, "checkpoint.keep=1"))
            if harness.report(self.dir)["checkpoint"]:      # else a new run may take the folder
                commands.append(again)
        else:
            self.stage.write_settings(self.it, self.samples, width=5)
            back = ("--from", self._first_checkpoint()) if event.detail == "back" else ()
            commands = [(*again, "--resume", *back, "checkpoint.keep=9")]
        for words in commands:
            self._is_refused(words, "spec.yaml", "report.json", "metrics.jsonl", "ckpt/*/*/*")
        self._continue()

    def _is_refused(self, words, *kept):
        def look():
            return {(str(path.relative_to(self.dir)), hashlib.sha256(path.read_bytes()).digest())
                    for pattern in kept for path in self.dir.glob(pattern) if path.is_file()}

        before = look()
        command = " ".join(map(str, words))
        if self.stage.code_of(self.stage.start("refused", *words)) <= 0:
            raise Broken("refusal_changes_nothing", f"`{command}` was not refused")
        if changed := sorted({name for name, _ in before ^ look()}):
            raise Broken("refusal_changes_nothing", f"`{command}` has changed {changed[-4:]}")
