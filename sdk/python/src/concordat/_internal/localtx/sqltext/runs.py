"""Finds runs of values, columns and CASE arms. They make up most of a long statement, and say nothing about it."""

import re

PARAMETER = r"""%[sbt] | %\([^()'"]*\)[sbt] | \$[0-9]+"""

_SPACE = r"[ \t\n\r]*+"
_TYPE = r"""bigint|boolean|bytea|date|float|integer|jsonb?|smallint|text|uuid
    |(?:numeric|varchar)(?:\([0-9, ]*\))?|timestamp[ ]with(?:out)?[ ]time[ ]zone"""
_VALUE = rf"""{_SPACE} (?: {PARAMETER} | -?[0-9]+(?:\.[0-9]+)? | '[^'\\]*' | (?ai:null|true|false|default) )
    (?: ::(?ai:{_TYPE}) )? {_SPACE}"""
_ROW = rf"{_SPACE} \( {_VALUE} (?: ,{_VALUE} ){{0,100}} \) {_SPACE}"

# A name that touches a dot or follows AS is never a keyword. These words are left to the tokenizer nevertheless, so
# that a statement's traits do not depend on the length of a list.
_NOTABLE = """delete|from|insert|into|(?:straight_)?join|lock|nowait|order|returning|select|set|table|update|using
    |where"""
_WORD = rf"(?!(?ai:{_NOTABLE})\b) [A-Za-z_][A-Za-z0-9_]*+"

# The patterns that may follow a token, by its text. Their upper bounds limit the memory of a match.
type Runs = dict[str, list[re.Pattern[str]]]

# Two or more values or rows in the middle of a list. A single one could be the second argument of set_config.
_VALUES = re.compile(rf"(?: (?: {_VALUE} | {_ROW} ) , ){{2,50}}", re.VERBOSE)
VALUE_RUNS = [_VALUES]


def _all_runs(name_quote: str) -> Runs:
    name = rf"(?: {name_quote}[A-Za-z0-9_]++{name_quote} | {_WORD} )"
    column = rf"{_SPACE} {name} \. {name}"
    columns = rf"(?: {column} (?: [ ](?:AS|as)[ ]{name} )?+ , ){{2,50}}"

    # The arms of Django's bulk_update, except for the last.
    arms = rf"(?: [ ]\( {column} [ ]= {_VALUE} \) [ ]THEN[ ] {_VALUE} (?<=[ ])WHEN (?=[ ]\() ){{1,50}}"
    return {",": [_VALUES, re.compile(columns, re.VERBOSE)], "when": [re.compile(arms, re.VERBOSE)]}


_POSTGRES, _MYSQL = _all_runs('"'), _all_runs("`")


def runs_for(sql: str, postgres: bool) -> Runs:
    if "set_config" in sql.lower():  # the positions of its arguments matter
        return {",": VALUE_RUNS}
    return _POSTGRES if postgres else _MYSQL


def end_of_runs(sql: str, position: int, patterns: list[re.Pattern[str]]) -> int:
    for pattern in patterns:
        while run := pattern.match(sql, position):
            position = run.end()
    return position
