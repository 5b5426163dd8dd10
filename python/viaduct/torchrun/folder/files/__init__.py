"""Names, lists, reads and writes the files of the folder and of a copy."""
