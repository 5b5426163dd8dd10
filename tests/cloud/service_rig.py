"""Reads the shipped examples for systemd and Kubernetes: their command, and when they repeat it."""
import re
import shlex
from pathlib import Path

import harness
import yaml

UNIT = harness.ROOT / "packaging/viaduct-coordinator@.service"
OBJECTS = harness.ROOT / "packaging/kubernetes-hub.yaml"


def _moved(command: list[str], places: dict[str, object]) -> list[str]:
    """Returns the arguments of `viaduct`, with the test's values for those of the example."""
    assert set(places) <= set(command)
    return [str(places.get(word, word)) for word in command[command.index("viaduct") + 1:]]


class Systemd:
    def __init__(self) -> None:
        self.keys = dict(re.findall(r"^(\w+)=(.*)$", UNIT.read_text(), re.MULTILINE))

    def words(self, spec: Path, folder: Path, attempt: int = 0) -> list[str]:
        variables = dict(word.split("=") for word in self.keys["Environment"].split())
        return _moved(shlex.split(self.keys["ExecStart"]), {
            "/etc/viaduct/%i.yaml": spec, "/var/lib/viaduct/%i": folder,
            "${ATTEMPT}": attempt or variables["ATTEMPT"]})

    def repeats(self, code: int) -> bool:
        prevented, forced, success = (str(code) in self.keys[f"{key}ExitStatus"].split()
                                      for key in ("RestartPrevent", "RestartForce", "Success"))
        assert self.keys["Restart"] == "on-failure"
        return not prevented and (forced or not (success or code == 0))


class Kubernetes:
    def __init__(self) -> None:
        (self.job,) = (each["spec"] for each in yaml.safe_load_all(OBJECTS.read_text())
                       if each["kind"] == "Job")

    def words(self, spec: Path, folder: Path, attempt: int = 0) -> list[str]:
        (container,) = self.job["template"]["spec"]["containers"]
        variables = {each["name"]: each["value"] for each in container["env"]}
        return _moved(container["command"], {"/app/job.yaml": spec, "/data/run": folder,
                                             "$(ATTEMPT)": attempt or variables["ATTEMPT"]})

    def repeats(self, code: int) -> bool:
        return code != 0 and not any(
            rule["action"] == "FailJob" and code in rule["onExitCodes"]["values"]
            for rule in self.job["podFailurePolicy"]["rules"])
