"""The outer step of local steps, and the checks of what a merge keeps."""
