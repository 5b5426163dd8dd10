"""What identifies the model that has trained.

- Nothing here changes a model that trains, keeps it alive, or calls a collective. With local steps,
  `state_dict()` and `parameters()` may start one, so read `_parameters` instead.
- The decoder filters the settings again, because a record may come from another site.
"""
