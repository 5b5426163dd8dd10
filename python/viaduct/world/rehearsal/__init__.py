"""`viaduct rehearse` for an unchanged program."""
