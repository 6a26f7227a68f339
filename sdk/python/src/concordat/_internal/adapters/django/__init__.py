"""The Django adapter. A branch borrows the thread's database connection, and middleware handles incoming requests."""

from .. import versions

versions.check("django")
