# In the top directory, `make lint` runs `lint`, and `make test-python` runs `test` and then the suite for libraries.

PYTHON ?= python3
UV     := .venv/bin/uv
# This file names the version of Python, so that another version gets a new environment.
VENV   := .venv/$(shell $(PYTHON) -c 'import sys; print(sys.implementation.cache_tag)')
APP    := ../../test/sdk/apps/python

# The bytecode of the tools and frameworks is worth keeping.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: check lint test fmt pins dist

check: lint test

lint: .venv/installed
	.venv/bin/ruff format --check --config pyproject.toml . $(APP)
	.venv/bin/ruff check --config pyproject.toml . $(APP)
	PYTHONPATH=src .venv/bin/lint-imports --no-cache --no-logo
	.venv/bin/mypy

test: .venv/installed
	.venv/bin/pytest -q

fmt: .venv/installed
	.venv/bin/ruff check --fix-only --config pyproject.toml . $(APP)
	.venv/bin/ruff format --config pyproject.toml . $(APP)

dist: $(VENV)
	$(UV) build -q

pins: $(VENV)
	$(UV) pip compile -q --universal --python-version 3.15 --no-header --no-annotate --upgrade -o requirements-dev.txt requirements-dev.in

$(VENV):
	$(PYTHON) -m venv --clear .venv
	.venv/bin/pip install -q uv==0.14.1
	touch $@

.venv/installed: requirements-dev.txt $(VENV)
	$(UV) pip install -q --python .venv -r requirements-dev.txt
	touch $@
