"""Copies and delivers checkpoint.folder, in which the program saves. See README.md."""
