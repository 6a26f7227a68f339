"""The logger shared by the whole library."""

import logging

logger = logging.getLogger("concordat")
