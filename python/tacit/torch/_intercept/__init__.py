"""Follows an unmodified script, and keeps DDP within its site."""
