"""The entry points of a rank and of `tacit trial`."""
