"""overlap_ends.py STEPS...: each site ends after its steps, and then the first one saves."""
import contextlib
import sys

from common import PLACE, RANK, SITES, net, same, sgd, train
from delayed import Sites, mean
from torch.nn.parallel import DistributedDataParallel

from viaduct.common.messages.mail import WorldLost
from viaduct.torchrun import rank

ENDS = [*map(int, sys.argv[1:])]
model, history = DistributedDataParallel(net()), Sites().until(max(ENDS)).history
train(model, [sgd(model)], range(ENDS[PLACE.site]))
if RANK == 0:
    for ranks in SITES[1:]:
        with contextlib.suppress(WorldLost):    # that site has ended
            while True:
                rank.mail().take(ranks[0], b"never sent", 1)
    same(model.state_dict().values(), mean([history[end][site] for site, end in enumerate(ENDS)]))
