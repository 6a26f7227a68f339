"""Propagates transactions through httpx and httpx2 clients, both sync and async."""

from ._internal.adapters.httpx import wrap

__all__ = ["wrap"]
