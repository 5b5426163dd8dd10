"""The export of a model that an unchanged program has saved. See README.md."""
