"""Finds out where an unchanged program saves and how it resumes, without running it.

`viaduct init` and `viaduct validate` ask one question: with these arguments, what does the call
that trains get as its save? `init` tries the program's options until that is the newest save.
`validate` warns if it is certainly nothing.

A value that the text does not decide is `UNKNOWN`. It leads to no warning, and `init` then guesses
only the folder. The walk assumes that a library function leaves its arguments unchanged.
"""
