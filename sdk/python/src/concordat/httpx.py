"""httpx and httpx2, sync and async."""

from ._internal.adapters.httpx import wrap

__all__ = ["wrap"]
