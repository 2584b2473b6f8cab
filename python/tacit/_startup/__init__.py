"""A directory for the PYTHONPATH of child processes."""
