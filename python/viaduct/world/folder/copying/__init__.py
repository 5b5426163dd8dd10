"""Makes the same copy of a finished save at all sites. See README.md."""
