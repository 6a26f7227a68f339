"""The implementation. Nothing here is public: applications import the modules of the package ``concordat``.

It has the same parts as the libraries in the other languages, and docs/design/libraries has a page for each. A part
imports only those before it, which ``make check`` enforces:

    wire, cluster, branch, localtx, hold, request, caller, adapters

Below all of them are ``log``, ``context``, ``workers``, and ``runtime``, which lets the same code serve both threads
and asyncio.
"""
