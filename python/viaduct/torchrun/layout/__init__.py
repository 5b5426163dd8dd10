"""Names the groups that cross the link, and a cheaper dimension."""
