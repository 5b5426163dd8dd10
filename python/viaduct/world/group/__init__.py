"""Process groups and a store that span sites."""
from .. import moved

moved.keep_old_names()
