"""The proxy and the model servers that need only what pip installs. Each runs as a process."""
