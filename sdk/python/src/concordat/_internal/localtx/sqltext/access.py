"""Finds how a statement of MariaDB or MySQL reaches rows, as specified by sdk/testdata/accesses.json."""

import re

from ...branch.statement import Access
from .token import Token

# These patterns match a statement's outline, without its leading parentheses.
_NO_ROWS = re.compile(r"(show|get|use|savepoint|release|rollback) ")
_WRITE = re.compile(r"(insert|replace|update|delete) |with .* \) (update|delete) ")
_QUERY = re.compile(r"(select|with|values|table|do|set(?! statement)) ")
_NESTED = re.compile(r" (select|table) ")
_JOIN = re.compile(r" (straight_)?join |^(update|delete)(?: (?!(set|where|order|returning) )\S+)* , ")
_LOCK = re.compile(r" (for (update|share)|in share mode) ")
_TABLE = re.compile(r"(^| )(from|table) ")

# The words that may precede a parenthesis in a query that reads no table.
_TABLELESS = re.compile(
    r"connection_id|database|found_rows|last_insert_id|lastval|nextval|now|row_count|select|version"
)


def find_accesses(tokens: list[Token], outline: str) -> list[Access]:
    outline = outline.lstrip("( ")
    if _NO_ROWS.match(outline):
        return []

    nests = _NESTED.search(outline)
    if _WRITE.match(outline):
        if nests or outline.startswith("with ") or _JOIN.search(outline):
            return ["join"]
        return ["insert"] if outline.startswith(("insert ", "replace ")) else ["search"]

    locks = _LOCK.search(outline)
    if not _QUERY.match(outline) or (locks and nests):  # FOR UPDATE does not extend to a subquery
        return ["read", "lock"]
    if locks:
        return ["lock"]
    return ["read"] if _TABLE.search(outline) or _may_call_stored_function(tokens) else []


def _may_call_stored_function(tokens: list[Token]) -> bool:
    for i, token in enumerate(tokens[:-1]):
        is_call = token.kind in ("word", "name") and tokens[i + 1].keyword == "("
        is_qualified = i > 0 and tokens[i - 1].keyword == "."
        if is_call and (is_qualified or not _TABLELESS.fullmatch(token.keyword)):
            return True
    return False
