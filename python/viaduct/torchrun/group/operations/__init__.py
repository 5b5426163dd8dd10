"""The collectives, send and recv of a group over several sites."""
