"""What a rank does for the folder, inside the program."""
