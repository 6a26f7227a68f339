python3 -m venv --without-pip .venv && . .venv/bin/activate
"$CLONE/sdk/python/.venv/bin/uv" pip install -q -c "$CLONE/sdk/python/requirements-dev.txt" \
  "$CLONE/sdk/python" django "psycopg[binary]" httpx pytest pytest-django==4.11.1
