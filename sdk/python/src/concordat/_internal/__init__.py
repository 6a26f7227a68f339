"""The private implementation. Applications should import only the public modules of ``concordat``.

The subpackages match the layout of the libraries for other languages, and each is described by a page in
docs/design/libraries. A subpackage may import only the ones to its left, which ``make check`` enforces:

    wire, cluster, branch, localtx, hold, request, caller, adapters

All of them may use ``log``, ``context``, ``workers`` and ``runtime``. The ``runtime`` module lets the same code run on
both threads and asyncio.
"""
