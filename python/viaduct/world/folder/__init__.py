"""Copies and delivers checkpoint.folder, in which the program saves. See README.md."""
from .. import moved

moved.keep_old_names()
