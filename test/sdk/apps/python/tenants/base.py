"""A backend for PostgreSQL that works as that of django-tenants does: it remembers which schema it has set."""

from django.db.backends.postgresql import base


class DatabaseWrapper(base.DatabaseWrapper):
    schema = "public"
    schema_of_session = None

    def close(self):
        self.schema_of_session = None
        super().close()

    def _cursor(self, name=None):
        cursor = super()._cursor(name)
        if self.schema != self.schema_of_session:
            cursor.execute(f"SET search_path = {self.schema}")
            self.schema_of_session = self.schema
        return cursor
