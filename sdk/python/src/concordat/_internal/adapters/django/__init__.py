"""Django: the branch takes over the connection of its thread, and a middleware serves its requests."""

from .. import versions

versions.check("django")
