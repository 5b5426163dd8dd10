"""Shows the user what an unchanged program logs, and which rank the others wait for."""
