"""What a pool has learned about the table concordat.setting, which lists the settings that stored code uses.

A pool assumes the cheapest case. If that is wrong, the routines refuse the branch, and it begins again.
"""

from dataclasses import dataclass
from enum import IntEnum

from .sqlerror import error_code


class SettingsList(IntEnum):
    """The cases, in the order in which a pool learns of them."""

    NONE = 0  # the table is empty
    LISTED = 1  # every branch must save and restore the listed settings
    SCOPED = 2  # stored code changes one of them, so reads must not share a savepoint either


def settings_list_of(error: BaseException) -> SettingsList:
    """Return the case that an error from the beginning of a branch reports, or NONE."""
    cases: dict[object, SettingsList] = {"YC006": SettingsList.LISTED, "YC008": SettingsList.SCOPED}
    return cases.get(error_code(error), SettingsList.NONE)


@dataclass
class KnownSettings:
    """Holds the case, so that the copies of a pool share it."""

    case: SettingsList = SettingsList.NONE
