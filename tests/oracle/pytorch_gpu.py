"""python/viaduct/gpu.py. Runs use a GPU with DEVICE=cuda, and else the fake driver. Prints TAP."""
import contextlib
import gc
import io
import itertools
import json
import os
import sys
import warnings
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "python")]
sys.path.append(str(ROOT / "tests/e2e"))        # has a packaging.py

import fake_gpu                                 # noqa: E402
import torch                                    # noqa: E402
from forking import forking_path                # noqa: E402
from harness import complete, finish, report, run, skip, test, workspace    # noqa: E402
from pytorch_device import DEVICE               # noqa: E402
from pytorch_servers import Rank, Servers, serve    # noqa: E402

from viaduct import errors, gpu, library, local     # noqa: E402
from viaduct.run import Run                     # noqa: E402
from viaduct.tensors import DELTA, STATE, Arena, Held, tensors_of       # noqa: E402

FAKES = ROOT / "build/release/fake"
nn = torch.nn
torch.set_num_threads(1)


class Odd(nn.Module):
    """Tied, frozen, unused, strided, scalar and bf16 parameters; float and integer buffers."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(2, 5, 3).to(memory_format=torch.channels_last)
        self.a, self.b = nn.Linear(5, 5), nn.Linear(5, 5)
        self.frozen = nn.Linear(5, 5).requires_grad_(False)
        self.norm, self.unused = nn.BatchNorm1d(5), nn.Linear(3, 3)
        self.last = nn.Linear(5, 2).bfloat16()
        self.scale = nn.Parameter(torch.tensor(0.5))
        self.b.weight = self.a.weight

    def forward(self, x):
        x = self.norm(self.frozen(self.b(self.a(self.conv(x).flatten(1)))))
        return (self.last(x.bfloat16()).float() * self.scale).square().mean()


def held_of(model):
    return tensors_of(model, [{"params": list(model.parameters())}])


def train(wish, after=lambda *_: None):
    """Returns the model's state with the servers' weights, and the number of puts."""
    torch.manual_seed(1)
    servers, model, data = Servers(64, 16, 2, 4), Odd(), torch.randn(64, 2, 3, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    serve(servers)
    with mock.patch.dict(os.environ, VIADUCT_GPU_SUMS=wish):
        joined = Run(model, optimizer, len(data))
    try:
        for x in joined.loader(data, 4):
            model(x).backward()
            optimizer.step()
            after(model, joined.loader(data, 4), servers)
    finally:
        joined._let_go()
    return list(model.state_dict().values()) + [servers.weights], servers.puts


def error_of(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except (RuntimeError, ValueError) as why:
        return str(why)
    return ""


def in_one_process():
    (wanted, none), (found, puts) = train("off"), train("on")
    test("all kinds of tensors: bitwise the weights of sums in host memory",
         all(map(torch.equal, wanted, found)) and none == 0)
    test("... with three calls per lane", puts == 3 * 2 * 4, puts)
    said = error_of(train, "on", lambda model, *_: model.a.bias.data.add_(1))
    test("a script that changes a weight is refused", "changed 'a.bias'" in said, said)
    said = error_of(train, "on", lambda _, loader, servers: servers.puts and next(iter(loader)))
    test("a loop that starts again inside a step is refused", "was left in step 1" in said, said)


def faults():
    def restarts(why):
        def uncaught(*_):
            sys.excepthook(type(why), why, None)
            raise why

        with mock.patch.object(errors, "exit_now") as leave, mock.patch.object(Run, "_fail"), \
                contextlib.redirect_stderr(io.StringIO()):
            error_of(train, "on", uncaught)
        return leave.call_args == mock.call(errors.EXIT_AGAIN)

    advice = "\nCompile with `TORCH_USE_CUDA_DSA` to enable device-side assertions."
    for why, wanted in [
            (RuntimeError("CUDA error: uncorrectable ECC error encountered" + advice), True),
            (errors.ViaductError("cuda:0 cannot copy: launch failure (CUDA error 719)", -9), True),
            (errors.ViaductError("rank 1 died", errors.GANG_OVER), True),
            (RuntimeError("CUDA error: device-side assert triggered" + advice), False),
            (RuntimeError("CUDA error: out of memory"), False),
            (RuntimeError("shapes cannot be multiplied"), False)]:
        test(f"'{str(why).splitlines()[0]}' ends the {'process' if wanted else 'job'}",
             restarts(why) == wanted)


def drafts_of(turn, size=4, scales=False, warm_up=0, **env):
    """Returns the tensors with right and with wrong drafts in the last step, and the weights."""
    torch.manual_seed(1)
    gc.collect()        # the last scaler
    servers, model, data = Servers(64, 16, 2, 2), Odd(), torch.randn(64, 2, 3, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", growth_interval=1, enabled=scales)
    serve(servers)
    with mock.patch.dict(os.environ, env):
        joined = Run(model, optimizer, len(data))
    try:
        loader = joined.loader(data, size)
        for x in itertools.chain(itertools.islice(loader, warm_up), loader):
            turn(SimpleNamespace(model=model, optimizer=optimizer, scaler=scaler, run=joined,
                                 backward=lambda: scaler.scale(model(x)).backward()))
            scaler.step(optimizer)
            scaler.update()
    finally:
        joined._let_go()
    return servers.drafts[-1], servers.weights


def drafts():
    def plain(s):
        s.backward()

    def clipped(s):
        s.backward()
        s.scaler.unscale_(s.optimizer)
        nn.utils.clip_grad_norm_(s.model.parameters(), 0.1)

    count = sum(p.requires_grad for p in Odd().parameters())
    for name, turn, options in [
            ("one micro-batch", plain, {"size": 8}), ("unequal micro-batches", plain, {"size": 3}),
            ("a GradScaler", plain, {"scales": True}),
            ("unscale_ and clipping", clipped, {"scales": True}),
            ("two backward passes", lambda s: (s.backward(), s.backward()), {}),
            ("run.weight", lambda s: (s.run.weight(7), s.backward()), {})]:
        found, _ = drafts_of(turn, **options)
        test(f"each parameter has a right draft: {name}", found == (count, 0), found)
    found, _ = drafts_of(lambda s: (s.backward(), s.model.a.weight.grad.data.add_(1)))
    test("a later change makes one draft wrong", found == (count - 1, 1), found)
    test("VIADUCT_GPU_OVERLAP turns drafts off, and refuses unknown values",
         drafts_of(plain, VIADUCT_GPU_OVERLAP="off")[0] == (0, 0)
         and "auto or off" in error_of(drafts_of, plain, VIADUCT_GPU_OVERLAP="0"))


def scaler_reads():
    def turn(s):
        s.backward()

    def rescaled(s):
        s.scaler.load_state_dict(dict(s.scaler.state_dict(), scale=next(scales)))
        s.backward()

    reads, scales = [], iter([2.0, 2.0, 4.0, 2.0] * 2)
    _, wanted = drafts_of(turn, scales=True, VIADUCT_GPU_SUMS="off")
    with mock.patch.object(torch.Tensor, "__float__", lambda t: reads.append(t.item()) or reads[-1]):
        _, found = drafts_of(turn, scales=True)
    test("a GradScaler's scale is read once per step, with bitwise identical weights",
         reads.count(2**16) == reads.count(2**17) == 1 and torch.equal(found, wanted), reads)
    said = error_of(drafts_of, rescaled, scales=True)
    test("... and a scale that changes inside a step is refused", "batches of step 1" in said, said)
    said = error_of(drafts_of, turn, scales=True, warm_up=1)
    test("... but the scale of an abandoned warm-up loop does not count", not said, said)
    gc.collect()        # later runs would find the scaler


def without_values():
    """A meta tensor refuses to be read, and to meet a host tensor in one operation."""
    held = [h._replace(tensor=h.tensor.detach().to("meta"), home=None) for h in held_of(Odd())]
    held.append(Held("used", (sum(not h.flags and not h.alias for h in held),), STATE | DELTA))
    tensors = [library.tensor(h.name, h.dims, h.flags, h.type, h.group, h.alias) for h in held]
    rank = Rank(Servers(64, 16, 2, 4), tensors, 64, None, 1, 1, False, False, False)
    rank.fetch, rank.put = mock.Mock(), mock.Mock()
    weights, sums = gpu.weights_and_sum(rank, Arena(held, rank.offsets, rank.elements),
                                        fake_gpu.Gpu(torch.device("meta")))
    weights.load(0)
    fetches = rank.fetch.call_count
    for _, param in weights.trained[1:]:
        param.grad = torch.empty_like(param)
    sums.begin(rank, 0)
    for _ in range(2):
        weights.put_back()
        sums.add_gradient(4.0)
        weights.changed(False)
        sums.add_buffers(4)
    sums.send_gradient()
    sums.replace_integers(16)
    sums.mark_used(len(held) - 1, 8)
    sums.close()
    copies = [call.args[-2:] for call in rank.fetch.call_args_list + rank.put.call_args_list]
    test("a lane reads no value of the GPU and fetches nothing", rank.fetch.call_count == fetches)
    test("only the binding's own tensor is in host memory",
         all(flat.is_meta == (stream is not None) for flat, stream in copies)
         and {flat.shape for flat, stream in copies if stream is None} == {held[-1].dims})


def local_steps(wish, servers, until=None):
    """until: the lane and step at which the process dies. Returns the number of turns."""
    torch.manual_seed(1)
    model, data, turns = Odd(), torch.randn(64, 2, 3, 3), 0
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    serve(servers)
    with mock.patch.dict(os.environ, VIADUCT_GPU_SUMS=wish):
        joined = Run(model, optimizer, len(data), every=3)
    for x in joined.loader(data, 8):
        if until == (joined._steps._part.lane, joined.step):
            break
        model(x).backward()
        optimizer.step()
        optimizer.zero_grad()
        turns += 1
    joined._let_go()
    return turns


def rounds_in_one_process():
    """The rounds have 3, 1, 3 and 1 steps."""
    host, plain, dying, moved = (Servers(64, 16, 2, 8, every=3) for _ in range(4))
    turns = local_steps("off", host)
    local_steps("on", plain)
    test("local steps: bitwise the weights and moments of sums in host memory",
         torch.equal(plain.weights, host.weights) and plain.puts == 3 * 2 * 4, plain.puts)
    dying.ram_every = 1
    made = local_steps("on", dying, (0, 5)) + local_steps("off", dying, (1, 6))
    test("... from snapshots, also those of the other path",
         made + local_steps("on", dying) == turns and torch.equal(dying.weights, host.weights))
    moved.record = dict(host.record)
    moved.lanes_of = lambda version: (range(1), range(0), range(2), range(1, 2))[version % 4]
    local_steps("on", moved)
    test("... with lanes that move", torch.equal(moved.weights, host.weights))


def round_without_values():
    param = torch.empty(3, 5, device="meta")
    held = [Held("w", (3, 5), 0, param)]
    held += local.moments_of(held, torch.optim.Adam([param]))
    rank = mock.Mock(offsets=[0, 64, 128], part_offsets=[0, 64, 128])
    weights, sums = gpu.weights_and_sum(rank, Arena(held, rank.offsets, 192),
                                        fake_gpu.Gpu(param.device), local_steps=True)
    weights.load(0)
    sums.begin(rank, 0)
    state = local.state_of(param, weights.view(1), weights.view(2), (0.9, 0.99))
    sums.add_changes(8)
    for index, moment in enumerate(local.held_of(state), 1):
        sums.replace(index, moment, 8)
    sums.close()
    test("local steps: weights and moments stay on the GPU, with one fetch and one put",
         rank.fetch.call_count == rank.put.call_count == 1 and rank.put.call_args.args[3].is_meta)


def choice(held, **env):
    """Returns whether the GPU sums, and what the user reads."""
    with mock.patch.dict(os.environ, env), contextlib.redirect_stdout(io.StringIO()) as out, \
            warnings.catch_warnings(record=True) as warned:
        chosen = gpu.choose(held)
    return chosen is not None, out.getvalue() + "".join(str(w.message) for w in warned)


def choices():
    held = held_of(Odd())
    spread = held[:-1] + [held[-1]._replace(tensor=held[-1].tensor.to("meta"))]
    cases = [("a model on two devices", choice(spread), False, "is on meta"),
             ("another rank's GPU", choice(held, VIADUCT_DEVICE="cuda:1"), True, "given cuda:1")]
    with mock.patch.object(fake_gpu.Gpu, "free", 1000):
        cases += [("little memory", choice(held), False, "VIADUCT_GPU_SUMS=on"),
                  ("little memory, but forced", choice(held, VIADUCT_GPU_SUMS="on"), True, "")]
    for name, (chosen, said), wanted, text in cases:
        test(f"{name}: sums on the {'GPU' if wanted else 'host'}",
             chosen == wanted and text in said, said)
    test("an impossible or unknown wish is an error",
         "is on meta" in error_of(choice, spread, VIADUCT_GPU_SUMS="on")
         and "auto, on or off" in error_of(choice, held, VIADUCT_GPU_SUMS="1"))


def whole_run(work, name, ranks, script="pytorch_train.py", sync=None, **env):
    """Returns the hash of the weights, or None, and the workers' logs."""
    spec, directory = work / f"{name}.yaml", work / name
    spec.write_text(json.dumps({
        "viaduct": "v1", "name": "script", "export": None, "sync": sync,
        "worker": {"program": str(ROOT / "tests/oracle" / script)},
        "sites": [{"name": "a", "via": "local", "ranks": ranks}],
        "train": {"steps": 6, "batch": 32, "lanes": 4, "seed": 1}}))
    if DEVICE.type == "cpu":
        env.update(FAKE_GPU="1", VIADUCT_CUDA_LIBRARIES=str(FAKES), FAKE_CUDA_DELAY_US="3000")
    env.setdefault("KIND", "resnet")
    wrong = complete(directory, run(spec, directory, timeout=300, **env))
    said = "".join(p.read_text() for p in (directory / "log").glob("worker*"))
    return None if wrong else report(directory)["weights_sha256"], f"{wrong}\n{said}"


def whole_runs(work):
    fake = DEVICE.type == "cpu"
    if fake and (os.environ.get("VIADUCT_REAL_GPU") or not (FAKES / "libcuda.so.1").exists()):
        skip("whole runs", "neither a GPU nor the fake driver (make fakes)")
        return
    if fake:
        for name in ("VIADUCT_DEVICE", "CUDA_VISIBLE_DEVICES"):     # they are about real GPUs
            os.environ.pop(name, None)
        wanted, said = whole_run(work, "host", 1, FAKE_CUDA_VERSION="11040")
        test("with an old driver, the run sums in host memory and logs the reason",
             wanted and "host memory: the NVIDIA driver supports CUDA 11.4" in said, said)
    else:
        wanted, _ = whole_run(work, "host", 1, VIADUCT_GPU_SUMS="off")
    cases = [("one rank", 1, "1 rank sums over nccl", {}),
             ("two ranks without NCCL", 2, "2 ranks sum over shm", {"VIADUCT_NCCL": "off"})]
    if fake or torch.cuda.device_count() > 1:
        cases.append(("two ranks with NCCL", 2, "2 ranks sum over nccl", {}))
    for i, (name, ranks, line, env) in enumerate(cases):
        found, said = whole_run(work, f"gpu-{i}", ranks, VIADUCT_GPU_SUMS="on", **env)
        placed = f"the optimizer runs on the {'GPU' if 'nccl' in line else 'CPU'}" in said
        test(f"device pointers, {name}: bitwise the weights of sums in host memory",
             found and found == wanted and line in said and placed, f"{found} {wanted} {said}")
    hostile_runs(work, fake)
    whole_rounds(work, 1 if fake else min(torch.cuda.device_count(), 2))


def whole_rounds(work, ranks):
    options = {"sync": {"between": {"mode": "local", "every": 4, "growth": 0}},
               "KIND": "gpt", "EVERY": "4", "BATCH": "8"}
    wanted, _ = whole_run(work, "local-host", 1, VIADUCT_GPU_SUMS="off", **options)
    found, said = whole_run(work, "local", ranks, **options)
    test("local steps sum over NCCL by default: bitwise the weights of sums in host memory",
         found and found == wanted and "over nccl" in said, f"{found} {wanted} {said}")


def hostile_runs(work, fake):
    script, ranks = "pytorch_hostile.py", 2 if fake else min(2, torch.cuda.device_count())
    env = {"FAKE_CUDA_TRAFFIC": str(work / "staged")} if fake else {}
    wanted, _ = whole_run(work, "late", 1, script, VIADUCT_GPU_SUMS="off")
    found, said = whole_run(work, "early", ranks, script, VIADUCT_GPU_SUMS="on",
                            VIADUCT_GPU_OPTIMIZER="off", **env)
    test("one rank changes .grad after its drafts: bitwise the weights of sums in host memory",
         found and found == wanted, f"{found} {wanted} {said}")
    test("... the log has the first such step, and the end of the drafts",
         "backward pass of step 2," in said and "no longer overlap" in said, said)
    if fake:
        test("80 % of the gradient is in pinned memory before the backward pass ends",
             "staged inside the backward pass" in said, said)


fake_gpu.without_driver()
in_one_process()
gc.freeze()     # each join searches all other objects
faults()
drafts()
scaler_reads()
without_values()
rounds_in_one_process()
round_without_values()
choices()
with forking_path() as path, workspace() as folder:
    os.environ["PATH"] = path
    whole_runs(Path(folder))
finish()
