"""Django. Add this package to INSTALLED_APPS, and in a service ``Middleware`` to the top of MIDDLEWARE.

Every PostgreSQL, MariaDB and MySQL database then takes part. An entry of DATABASES may have a dictionary "CONCORDAT":
"PARTICIPANT" names the participant if the database has several, "STRICT" refuses work that is neither in a run nor in
outside(), and "OUTSIDE" keeps the database out of all runs, so that not even a serializable one validates its reads.
"""

from .._internal.adapters.django import connections as _connections
from .._internal.adapters.django.middleware import Middleware

__all__ = ["Middleware"]

# This happens on import, so that the middleware cannot be active without it.
_connections.install()
