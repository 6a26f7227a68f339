import django
import pytest
from django.conf import settings
from support import KEY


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
