"""Prepare the input of the site generator. `make docs` runs this from the root of the repository.

The index, docs/README.md, determines the site's pages and its navigation. The pages keep their paths, so the links
between them work as they do on GitHub. Links to anything else, such as source code or the design, are pointed at the
repository.
"""

import json
import os
import re
import shutil
import sys
from pathlib import Path

REPOSITORY = "https://github.com/concordat-tx/concordat/blob/main"
ERRORS = Path("docs/reference/errors.md")
INDEX = Path("docs/README.md")
UNPUBLISHED = "\n## In the repository\n"
MERMAID = Path(".tools/site/node_modules/@mermaid-js/tiny")
OUTPUT = Path("bin/site-source")

# Code is matched too, so that text in it is never taken for a link.
CODE_OR_LINK = re.compile(r"^ *```.*?^ *```$|`[^`\n]+`|\]\((?P<path>[^)\s:#]+)(?P<anchor>#[^)\s]+)?\)", re.MULTILINE | re.DOTALL)
LINKED_FILE = re.compile(r"\]\(([^)#]+)")
NUMBERED_ITEM = re.compile(r"^\d\. .*(?:\n+ {3}.*)+", re.MULTILINE)
TABLE_ROW = re.compile(r"^\|.*", re.MULTILINE)
CODE_SPAN = re.compile(r"`[^`]+`")


def resolve(page: Path, link: str) -> Path:
    return Path(os.path.normpath(page.parent / link))


def rewrite_links(page: Path, content: set[Path]) -> str:
    """Return the text of a page, with absolute URLs for the files that are not part of the site."""

    def rewrite(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]

        target = resolve(page, match["path"])
        if target in content:
            return match[0]
        if not target.exists():
            sys.exit(f"{page}: the link to {match['path']} is broken")
        return f"]({REPOSITORY}/{target}{match['anchor'] or ''})"

    return CODE_OR_LINK.sub(rewrite, page.read_text())


def convert_dialect(text: str) -> str:
    """Convert GitHub's Markdown to that of the generator, Python-Markdown.

    There, the body of a numbered item is indented by four spaces, and code in a table does not escape its pipes.
    """

    def unescape_pipes(row: re.Match[str]) -> str:
        return CODE_SPAN.sub(lambda code: code[0].replace(r"\|", "|"), row[0])

    text = NUMBERED_ITEM.sub(lambda item: item[0].replace("\n ", "\n  "), text)
    return TABLE_ROW.sub(unescape_pipes, text)


def published_index() -> str:
    """Return the part of the index that lists the pages of the site."""
    published, _ = INDEX.read_text().split(UNPUBLISHED)
    return published


def navigation() -> list[dict[str, list[str]]]:
    """Return one tab for each table of the index, with the pages in its first column."""
    tabs = [{"Home": ["README.md", str(INDEX)]}]
    for section in published_index().split("\n## ")[1:]:
        title, *lines = section.splitlines()
        first_column = " ".join(line.split("|")[1] for line in lines if line.startswith("|"))
        if links := LINKED_FILE.findall(first_column):
            tabs.append({title: [str(resolve(INDEX, link)) for link in links]})
    return tabs


def error_queries() -> dict[str, str]:
    """Return a search query for the name of each error.

    Many pages contain a name such as "conflict". Adding the first words of its entry ranks that entry above them.
    """
    queries = {}
    for name, line in re.findall(r"^### ([a-z0-9-]+)\n\n(.*)", ERRORS.read_text(), re.MULTILINE):
        text = re.sub(r"\]\([^)]*\)|[\[`*]", "", line)
        words = [word for word in text.split() if word.isalpha()]
        queries[name] = " ".join([name, *words[:12]])
    return queries


def main() -> None:
    pages = {resolve(INDEX, link) for link in LINKED_FILE.findall(published_index())}
    content = {INDEX, *pages, *Path("docs/images").iterdir()}

    shutil.rmtree(OUTPUT, ignore_errors=True)
    for file in sorted(content):
        copy = OUTPUT / file
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".md":
            copy.write_text(convert_dialect(rewrite_links(file, content)))
        else:
            shutil.copy(file, copy)

    assets = OUTPUT / "assets"
    assets.mkdir()
    shutil.copy("node/internal/console/web/logo.svg", assets)
    shutil.copy(MERMAID / "dist/mermaid.tiny.js", assets)
    shutil.copy(MERMAID / "LICENSE", assets / "mermaid.LICENSE.txt")

    script = Path("docs/site/paste-error.js").read_text()
    (assets / "paste-error.js").write_text(f"const errorQueries = {json.dumps(error_queries())};\n{script}")

    configuration = Path("docs/site/mkdocs.yml").read_text()
    Path("bin/mkdocs.yml").write_text(f"{configuration}\nnav: {json.dumps(navigation())}\n")


if __name__ == "__main__":
    main()
