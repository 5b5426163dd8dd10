"""`viaduct rehearse` for an unchanged program.

A leg is one of its runs. A view is the user's folders as one site of a leg sees them.
"""
