"""The file that a user edits before an apply."""
NUMBER, FAILS_AT = 1, ""
