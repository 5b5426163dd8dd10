"""One site of bench/slow_links.py with hivemind's local updates, averaged in 8 bits."""
import os
import time

import hivemind
import letters
from hivemind.compression import Quantile8BitQuantization

site = letters.Site()
model, job = site.model, site.job
round_samples = letters.SITES * job.batch * site.setting["every"]
dht = hivemind.DHT(initial_peers=os.environ["RIVALS_PEERS"].split(), start=True,
                   host_maddrs=[f"/ip4/{os.environ['RIVALS_ADDRESS']}/tcp/0"])
# bench/rivals/train_hivemind.py has the reasons for the last two.
optimizer = hivemind.Optimizer(
    dht=dht, run_id="gpt", batch_size_per_step=job.batch, target_batch_size=round_samples,
    optimizer=site.optimizer, use_local_updates=True, matchmaking_time=3.0, averaging_timeout=60.0,
    next_chunk_timeout=30.0,    # by default it gives up the rest of a round after 3 s of silence
    averager_opts={"request_timeout": 2.0}, tracker_opts={"max_refresh_period": 1.0}, verbose=True,
    delay_state_averaging=False, state_averaging_compression=Quantile8BitQuantization())
# A site that has not yet seen the other would end a round alone. Without gradients, nothing moves.
optimizer.step(batch_size=1)
while optimizer.tracker.global_progress.num_peers < letters.SITES:
    time.sleep(0.05)
site.meet("ready")
for step in range(job.steps):
    site.mark()
    model(site.text.batch(step, site.number)).backward()
    letters.prepare_step(model, site.optimizer, job, step)
    optimizer.step()
    model.zero_grad()
# Its rounds follow the clock. So steps without gradients bring about a last one.
own = optimizer.local_epoch
site.tell("epoch", own)
while (other := site.heard("epoch")) is None or optimizer.local_epoch <= max(own, other):
    optimizer.step(batch_size=0 if other is None else round_samples)
    time.sleep(0.01)
site.mark()
site.meet("averaged")
site.finish()
site.meet("done")
optimizer.shutdown()
dht.shutdown()
