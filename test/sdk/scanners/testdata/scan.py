"""Runs the Python library's scanner."""

import base64
import sys
import time

from concordat._internal.branch.mysql import MYSQL
from concordat._internal.branch.postgres import POSTGRES
from concordat._internal.localtx.sqltext.sqltext import analyze, only_reads


def scan(line: str) -> list[str]:
    database, mode, encoded = line.split("\t")
    postgres = database == "postgres"
    sql = base64.b64decode(encoded).decode()

    start = time.process_time_ns()
    statement = analyze(sql, POSTGRES if postgres else MYSQL, mode=None if mode == "?" else mode)
    is_handed_over_read = only_reads(sql, postgres)
    return [
        str(time.process_time_ns() - start),
        *statement.traits,
        *(f"local={name}" for name in statement.local),
        *(f"session={name}" for name in statement.session),
        *(f"access={access}" for access in statement.accesses),
        "plain-read" if statement.is_plain_read else "",
        "needs-mode" if statement.needs_mode else "",
        "handed-over-read" if is_handed_over_read else "",
    ]


sys.stdout.writelines(" ".join(scan(line)) + "\n" for line in sys.stdin)
