"""Flask."""

import script
from flask import Flask, request

import concordat.wsgi

app = Flask(__name__)
app.wsgi_app = concordat.wsgi.Middleware(app.wsgi_app, **script.SERVICE)
app.register_error_handler(script.ThrownError, lambda error: script.HANDLED)


@app.before_request
def guard():
    return ("", 401) if script.is_forbidden(request.method, request.path, request.headers) else None


def run():
    steps = script.Script(request.get_json(force=True, silent=True))
    if script.finish(steps.run()):
        return steps.stream(), {"Content-Type": script.STREAM}
    return steps.body(), steps.status


def headers():
    return script.headers_report(request.headers.keys()), script.CACHEABLE


for path in script.HEADERS_PATHS:
    app.add_url_rule(f"/{path}", view_func=headers, methods=script.METHODS)
for path in script.PATHS:
    app.add_url_rule(f"/{path}", view_func=run, methods=script.METHODS)


@app.get("/pools")
def pools():
    return {"in_use": script.database.in_use()}
