"""Django integration.

Add this package to INSTALLED_APPS. In a service, also add ``Middleware`` to the top of MIDDLEWARE. Every PostgreSQL,
MariaDB and MySQL database then participates in transactions.

An entry in DATABASES may contain a "CONCORDAT" dictionary with these options:

- "PARTICIPANT": the participant's name. Required only if the database has several participants.
- "STRICT": if true, reject any work that is neither in a transaction nor inside ``concordat.outside()``.
- "OUTSIDE": if true, exclude the database from all transactions. Its writes commit separately, and even a serializable
  transaction does not validate its reads.
"""

from .._internal.adapters.django import connections as _connections
from .._internal.adapters.django.middleware import Middleware

__all__ = ["Middleware"]

# Install the hooks on import, so that the middleware can never be active without them.
_connections.install()
