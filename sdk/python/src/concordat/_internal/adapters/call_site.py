"""Finds the line of the application that a refusal should name."""

import inspect
import sys

_LIBRARIES = sys.stdlib_module_names | {
    *("concordat", "django", "sqlalchemy", "peewee"),
    *("celery", "huey", "dramatiq", "rq", "rq_scheduler", "django_rq", "django_tasks", "django_tasks_rq"),
    *("psycopg", "psycopg2", "asyncpg", "pymysql", "aiomysql", "asyncmy", "MySQLdb"),
}


def call_site() -> str:
    """Return the file and line of the innermost caller that is not one of the libraries that the guards patch."""
    frame = inspect.currentframe()
    while frame and frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "an unknown line"
