"""With local steps, keeps the small calls of each step inside the site."""
