"""Formats and parses the list of tickets, which appears in both the request and the response header.

When a service keeps its database transaction open between calls (a *hold*), it returns a ticket, which the next call
presents in order to continue that transaction. A ticket has the form NAME@HOLDER.STEP. NAME is the service, HOLDER is a
random id for the process with the open connection, and STEP is a random id for the latest call. NAME@busy means that
the service is waiting for one of its own calls, and NAME@done that it has prepared its work.
"""

import re

from .names import BUSY, DONE, SERVICE_NAME, Tickets


def format_tickets(tickets: Tickets) -> str:
    return ";hold=" + "+".join(f"{name}@{ticket}" for name, ticket in tickets.items())


def parse_tickets(text: str) -> Tickets | None:
    """Parse a list of tickets. Return None if it is malformed."""
    tickets: Tickets = {}
    for item in text.split("+") if text else ():
        match = re.fullmatch(rf"({SERVICE_NAME})@({BUSY}|{DONE}|[A-Za-z0-9]{{16}}\.[A-Za-z0-9]{{16}})", item)
        if not match or match[1] in tickets:
            return None
        tickets[match[1]] = match[2]
    return tickets
