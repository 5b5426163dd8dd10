"""What `viaduct rehearse` does alike for an own loop and for an unchanged program."""
