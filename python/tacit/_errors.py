"""Exceptions and log messages."""

import logging
import sys

_logger = logging.getLogger("tacit")
_logger.setLevel(_logger.level or logging.INFO)


class Error(RuntimeError):
    """Base class of tacit's exceptions.

    Raised directly for I/O errors, divergence and calls in the wrong order.
    """


class ConfigError(Error):
    """A method, setting, model or optimizer is invalid or unsupported, or differs between ranks."""


class TimeoutError(Error):
    """Another rank did not connect or make progress in time."""


class PeerLostError(Error):
    """Another rank failed, exited or became unreachable."""


def warn(message: str) -> None:
    """Log a warning.

    The logger has no handler, so Python prints it to stderr unless the script configures logging.
    """
    _logger.warning("tacit: %s", message)


def inform(message: str) -> None:
    """Log a routine event.

    Like a warning, it goes to stderr unless the script configures logging.
    """
    if _logger.hasHandlers():
        _logger.info("tacit: %s", message)
    elif _logger.isEnabledFor(logging.INFO):
        sys.stderr.write(f"tacit: {message}\n")
