"""The directory that a rank puts on the PYTHONPATH of its child processes."""
