"""What own loops and unchanged programs both use. See README.md."""
