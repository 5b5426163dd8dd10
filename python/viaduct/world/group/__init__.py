"""Process groups and a store that span sites."""
