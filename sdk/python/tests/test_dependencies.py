"""Tests that the library starts without its optional dependencies, and with unsupported versions installed."""

import subprocess
import sys
from pathlib import Path

import pytest

import concordat

RUN = """
import concordat, concordat.asgi, concordat.httpx, concordat.testing, concordat.wsgi
concordat.wsgi.Middleware(print)
with concordat.testing.enable():
    assert concordat.Client().run(lambda: 7).value == 7
"""


def run_isolated(directory: Path, code: str) -> subprocess.CompletedProcess[str]:
    """Run code that can import only the standard library, concordat, and the modules in ``directory``."""
    path = f"import sys; sys.path += [{str(Path(concordat.__file__).parents[1])!r}, {str(directory)!r}]\n"
    return subprocess.run([sys.executable, "-I", "-S", "-c", path + code], capture_output=True, text=True)


def test_no_dependency_is_needed(tmp_path: Path) -> None:
    result = run_isolated(tmp_path, RUN + "concordat.asgi.Middleware(print)")
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize(
    ("module", "version", "use", "supported"),
    [
        ("sqlalchemy", "1.4.54", "import concordat.sqlalchemy", "SQLAlchemy 2.0 or 2.1"),
        ("django", "4.2.20", "import concordat.django", "Django 5.2 to 6.1"),
        ("starlette", "0.19.1", "concordat.asgi.Middleware(print)", "Starlette 1.x"),
    ],
)
def test_an_old_version_matters_only_to_its_adapter(
    tmp_path: Path, module: str, version: str, use: str, supported: str
) -> None:
    (tmp_path / f"{module}.py").write_text(f"__version__ = {version!r}")
    result = run_isolated(tmp_path, f"import {module}{RUN}print('ran')\n{use}")
    assert result.stdout == "ran\n"
    message = f"concordat needs {supported}, but found version {version} [unsupported-framework]"
    assert result.stderr.endswith(f"ImportError: {message}\n")
