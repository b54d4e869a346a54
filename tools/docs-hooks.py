"""Hooks of MkDocs for tools/make-docs: the navigation follows docs/contents.md, and the search leaves out pointers."""

import re
from pathlib import Path
from typing import Any

ROW = re.compile(r"^\| ([^|]+) \| (\[.*) \|$", re.MULTILINE)
TARGET = re.compile(r"\]\(([^)]+)\)")
PROJECT = ["SECURITY.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "CHANGELOG.md"]


def on_config(config: Any) -> None:
    contents = Path(config.docs_dir, "contents.md").read_text(encoding="utf-8")
    sections = {title: TARGET.findall(links) for title, links in ROW.findall(contents)}
    sections["Reference"].insert(0, "commands.md")
    sections["The project"] = PROJECT

    config.nav = [{"Overview": "index.md"}, "contents.md", *({title: pages} for title, pages in sections.items())]


def on_page_markdown(markdown: str, page: Any, **_: Any) -> None:
    if markdown.startswith("# Moved\n"):
        page.meta["search"] = {"exclude": True}
