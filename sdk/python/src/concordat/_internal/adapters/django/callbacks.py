"""Carries Django's per-request state over to callbacks that run after the response.

In a service, ``after_commit`` callbacks run once the distributed transaction has committed, usually on another thread.
A callback that renders an email still expects the request's language, time zone and URL configuration.
"""

import inspect
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import tzinfo

from django.apps import apps
from django.conf import settings
from django.urls import get_script_prefix, get_urlconf, set_script_prefix, set_urlconf
from django.utils import timezone, translation

from ...runtime import Callback, resolve


@dataclass(frozen=True)
class _RequestSettings:
    """State that Django stores in asgiref's Local, which other threads cannot see even in a copied context."""

    language: str | None
    zone: tzinfo | None
    script_prefix: str
    urlconf: str | None

    @classmethod
    def current(cls) -> _RequestSettings:
        zone = timezone.get_current_timezone() if settings.TIME_ZONE else None  # Django raises if TIME_ZONE is None
        return cls(translation.get_language(), zone, get_script_prefix(), get_urlconf())

    @contextmanager
    def activated(self) -> Iterator[None]:
        previous = self.current()
        self._set_urls()
        try:
            with translation.override(self.language), timezone.override(self.zone):
                yield
        finally:
            previous._set_urls()

    def _set_urls(self) -> None:
        set_script_prefix(self.script_prefix)
        set_urlconf(self.urlconf)


def with_request_settings(callback: Callback) -> Callback:
    """Wrap a callback to run with the current language, time zone and URL configuration."""
    if not apps.ready:  # translations require the app registry
        return callback
    captured = _RequestSettings.current()

    async def wait_for(value: Awaitable[object]) -> object:
        with captured.activated():
            return await value

    def call() -> object:
        with captured.activated():
            value = callback()
        return wait_for(value) if inspect.isawaitable(value) else value

    async def acall() -> object:
        with captured.activated():
            return await resolve(callback())

    return acall if inspect.iscoroutinefunction(callback) else call
