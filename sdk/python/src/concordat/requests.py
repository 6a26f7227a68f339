"""Propagates transactions through sessions of the ``requests`` HTTP client."""

from ._internal.adapters.requests import wrap

__all__ = ["wrap"]
