import os

SECRET_KEY = "for tests"
STATIC_URL = "static/"
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["concordat.django", "shop"]
MIDDLEWARE = ["concordat.django.Middleware"]
CONCORDAT_SERVICE = {"routes": {"POST /bookings": {"incoming": "require"}}}
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "shop",
        **{name: os.environ["PG" + name] for name in ("HOST", "PORT", "USER")},
        "CONCORDAT": {"STRICT": "STRICT_DATABASES" in os.environ},
    }
}
