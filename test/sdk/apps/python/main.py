"""The test application of the Python library. VARIANT is ACCESS+WEB+CLIENT."""

import json
import os
import signal
import sys

import script


def main() -> None:
    access, web, client = os.environ["VARIANT"].split("+")
    pools, port = json.loads(os.environ["POOLS"]), int(os.environ["PORT"])
    if access.startswith("django"):
        import with_django

        database = with_django.Database(pools)
    else:
        import with_sqlalchemy

        database = with_sqlalchemy.Database(pools, access)
    script.configure(database, client, asynchronous="asyncio" in access)

    if web == "fastapi":
        import with_fastapi

        app = with_fastapi.application(database)
    elif web == "flask":
        import with_flask

        app = with_flask.app
    else:
        app = with_django.application(web)

    if web in ("flask", "wsgi"):
        import waitress

        signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # gunicorn does this itself
        waitress.serve(app, host="127.0.0.1", port=port, threads=256, connection_limit=900, channel_timeout=3600)
    else:
        import uvicorn

        uvicorn.run(app, port=port, log_level="warning", timeout_keep_alive=3600, timeout_graceful_shutdown=30)


main()
