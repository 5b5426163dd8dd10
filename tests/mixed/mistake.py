"""Makes a user's mistake in an unchanged program. After the stop, it mends it and resumes."""
import json

import harness
from situations import EPOCH_STEPS
from stage import Broken

OTHER_SCALE = 2.25      # longer than the right one, so that no cached bytecode fits


class Mistake:
    """It is made at the start, or else with the last event and at that event's site."""

    def __init__(self, conductor):
        self._conductor, self._stage, it = conductor, conductor.stage, conductor.it
        self._kind, self._site = it.mistake, it.mistaken_site
        self._event = it.events[-1] if it.events else None
        self.is_made = False
        self._words = []

    def words_of_join(self, site):
        return self._words if site == self._site else []

    def make_before(self, event):
        if self._kind != "none" and event == self._event:
            self._set(True)

    def _set(self, is_made):
        self.is_made = is_made
        if self._kind == "ignored-save":
            flag = self._stage.folder / "ignores-save"
            flag.touch() if is_made else flag.unlink()
        elif self._kind == "arguments":
            args = json.loads(self._conductor.spec.read_text())["worker"]["args"]
            args += [f"--scale={OTHER_SCALE}"] * is_made
            self._words = [f"worker.args={json.dumps(args)}"]
        else:
            self._stage.write_inputs(self._site, **{self._kind: OTHER_SCALE} if is_made else {})

    def _mistaken_steps(self):
        return [line["step"] for line in self._stage.log()
                if line["what"] == "step" and line["mistaken"]]

    def check_completed(self):
        """Without a stop, Viaduct must have given all ranks the right inputs."""
        if self.is_made and (steps := self._mistaken_steps()):
            raise Broken("mistake_stops", f"the run has completed, with {len(steps)} steps of "
                         f"ranks that have the mistake `{self._kind}`")

    def _check_stop(self):
        """Only a site that enters a training is sent away. The run then waits for it."""
        conductor, stage = self._conductor, self._stage
        run, join = conductor.commands["run"], conductor.commands.get(self._site)
        enters = self._kind != "ignored-save" and self._event and join and join.poll()
        if enters and run.poll() is None:
            stage.code_of(stage.start("user", "stop", conductor.dir))
        if (code := stage.code_of(run)) != 3 and not (enters and code == 0):
            raise Broken("mistake_stops", f"`run` ended with {code}: {stage.errors()}")
        if "accept: [" not in " ".join(stage.printed().split()):
            raise Broken("mistake_stops", f"no notice has stopped the run: {stage.errors()}")
        if exported := sorted(conductor.dir.glob("export/**/*.safetensors")):
            raise Broken("mistake_stops", f"the stopped run has exported {exported[0].name}")
        for command in conductor.commands.values():
            stage.code_of(command)

    def mend_and_resume(self):
        """Call it when a command has failed."""
        conductor, stage = self._conductor, self._stage
        self._check_stop()
        copied = max((each["step"] for each in harness.events(conductor.dir, "checkpoint")),
                     default=0)
        mistaken = self._mistaken_steps()
        stage.note(what="mended")
        lines = len(stage.log())
        self._set(False)
        conductor.resume_to_end("export=null")
        first = min(line["step"] for line in stage.log()[lines:] if line["what"] == "step")
        if first < copied // EPOCH_STEPS * EPOCH_STEPS:
            raise Broken("no_save_is_lost",
                         f"step {copied} had a copy, but the resume begins with step {first + 1}")
        if self._kind != "ignored-save" and first > min(mistaken, default=first):
            raise Broken("mistake_stops", f"the resume begins with step {first + 1}, but step "
                         f"{min(mistaken) + 1} had the mistake `{self._kind}`")
