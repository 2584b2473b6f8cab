"""Exceptions and warnings."""

import logging


class Error(RuntimeError):
    """Base class of tacit's exceptions. Raised directly for I/O errors, divergence and calls in the wrong order."""


class ConfigError(Error):
    """A method, setting, model or optimizer is invalid or unsupported, or differs between ranks."""


class TimeoutError(Error):
    """Another rank did not connect or make progress in time."""


class PeerLostError(Error):
    """Another rank failed, exited or became unreachable."""


def warn(message: str) -> None:
    """Log a warning. The logger has no handler, so Python prints it to stderr unless the script configures logging."""
    logging.getLogger("tacit").warning("tacit: %s", message)
