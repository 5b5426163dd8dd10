"""Process groups and a store that span sites.

../rank.py puts them in PyTorch's place, and common/messages/mail.py is all that they need of the
link. Begin in process_group.py. The code for GPUs has not run on a GPU.

- A group inside one site is PyTorch's own.
- No rank writes a result before the names of the calls were compared. A name holds all that the
  members must agree on.
- Each wait for another rank takes its time from a `Limit`.
- Sites add in their order, so all ranks get equal bits.
- Host buffers of floats come from `devices.empty`, because DeepSpeed replaces `torch.empty` and its
  kin.
- A call that is missing here fails. It never falls back to the site's own group.
"""
