"""See bench/codec.sh."""
import json
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LAST = 50       # steps whose losses are averaged


def train(codec, steps, directory):
    command = [ROOT / "viaduct", "run", ROOT / "jobs/examples/gpt/spec.yaml", "--dir", directory, "export=null", f"worker.args=[--steps, '{steps}']",
               f"sync={{between: {{codec: {codec}}}}}"]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    losses = [json.loads(line)["loss"] for line in (directory / "metrics.jsonl").read_text().splitlines()][-LAST:]
    sent = json.loads((directory / "report.json").read_text())["wan"]["bytes_sent"]
    return {"codec": codec, "steps": steps, "bytes_per_step": round(sent / steps), "loss": round(sum(losses) / len(losses), 4)}


def main():
    steps, codecs = int(sys.argv[1]) if len(sys.argv) > 1 else 600, sys.argv[2:] or ["none", "int8", "int4"]
    with tempfile.TemporaryDirectory() as w:
        for codec in codecs:
            print(json.dumps(train(codec, steps, Path(w) / codec)), flush=True)


main()
