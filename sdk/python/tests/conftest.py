import sys
import traceback
from collections.abc import Iterator

import django
import pytest
from django.conf import settings
from support import KEY

from concordat._internal.wire import errors


def pytest_configure() -> None:
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        DATABASES={"default": sqlite, "apart": {**sqlite, "CONCORDAT": {"OUTSIDE": True}}},
        INSTALLED_APPS=["concordat.django"],
        CONCORDAT_SERVICE={"incoming": "accept"},
        MIDDLEWARE=["concordat.django.Middleware", "test_django.Forgiving"],
        REST_FRAMEWORK={
            "DEFAULT_AUTHENTICATION_CLASSES": [],
            "EXCEPTION_HANDLER": "test_django.forgive",
            "UNAUTHENTICATED_USER": None,
        },
        ROOT_URLCONF="test_django",
    )
    django.setup()


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONCORDAT_SIGNING_KEYS", KEY)
    monkeypatch.delenv("CONCORDAT_HTTP_NODES", raising=False)


@pytest.fixture(autouse=True)
def _errors_have_one_name() -> Iterator[None]:
    """Check every error that the library creates in a test."""
    created: list[errors.Error] = []

    def observe(error: errors.Error) -> None:
        modules = (frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(sys._getframe(1)))
        if next(module for module in modules if module != errors.__name__).startswith("concordat."):
            created.append(error)

    errors.observers.add(observe)
    yield
    errors.observers.remove(observe)
    for error in created:
        assert error.error_name, error
        assert str(error).count(f" [{error.error_name}]") == 1, error
