"""Layering rules that the import contracts in pyproject.toml cannot check, because no import is involved."""

import re
from pathlib import Path

import concordat

INTERNAL = Path(concordat.__file__).parent / "_internal"


def lines_with(pattern: str, *parts: str) -> list[str]:
    files = [file for part in parts for file in (INTERNAL / part).glob("*.py")]
    assert files
    return [
        f"{file.name}: {line}" for file in files for line in file.read_text().splitlines() if re.search(pattern, line)
    ]


def test_only_the_branches_have_the_sql_of_one_database() -> None:
    assert lines_with(r"pg_catalog|(SELECT|CALL) concordat", "localtx", "hold", "request", "caller") == []


def test_the_caller_knows_no_framework() -> None:
    assert lines_with(r"django|sqlalchemy|starlette|flask|celery", "caller") == []
