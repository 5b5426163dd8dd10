"""Time limits that pause while a rank waits for a file of another site."""
