"""The test application of the Python library. VARIANT is ACCESS+WEB+CLIENT.

With WORKERS, that many processes of gunicorn or uvicorn share the port. GUNICORN_CMD_ARGS has gunicorn's other options.
"""

import json
import os
import signal
import sys

import script


def export_spans():
    from opentelemetry import trace
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(), schedule_delay_millis=50))
    trace.set_tracer_provider(provider)


def application():
    if os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT"):
        export_spans()

    access, web, client = os.environ["VARIANT"].split("+")
    pools = json.loads(os.environ["POOLS"])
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
    return app


def main():
    port, workers = int(os.environ["PORT"]), int(os.environ.get("WORKERS", 1))
    if os.environ["VARIANT"].split("+")[1] not in ("flask", "wsgi"):
        import uvicorn

        timeouts = {"timeout_keep_alive": 3600, "timeout_graceful_shutdown": 30, "timeout_worker_healthcheck": 120}
        uvicorn.run("main:application", factory=True, port=port, workers=workers, log_level="warning", **timeouts)
    elif "WORKERS" in os.environ:
        from gunicorn.app.wsgiapp import run

        sys.argv[1:] = [f"--bind=127.0.0.1:{port}", f"--workers={workers}", f"--threads={script.THREADS}"]
        sys.argv += [
            "--keep-alive=3600",
            "--timeout=120",
            "--log-level=warning",
            "--no-control-socket",
            "main:application()",
        ]
        run()
    else:
        import waitress

        signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # gunicorn does this itself
        limits = {"threads": script.THREADS, "connection_limit": 900, "channel_timeout": 3600}
        waitress.serve(application(), host="127.0.0.1", port=port, **limits)


if __name__ == "__main__":
    main()
