"""Runs an unmodified DDP script as a job of sites. See docs/concepts/architecture.md."""
