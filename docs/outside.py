"""For mdBook: puts the chapters that stand outside docs/ into the book, and has links lead there.

mdBook would write them outside of its own folder. A link to what is no chapter, such as the internals, becomes
its text and the file's path in the repository.
"""

import json
import posixpath
import re
import sys

if len(sys.argv) > 1:
    sys.exit(0)  # asked whether it supports a renderer


def place(path):
    """Where a file, named from docs/, stands in the book."""
    return posixpath.join("project", path[3:]) if path.startswith("../") else path


def chapters(items):
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


_, book = json.load(sys.stdin)
every = list(chapters(book.get("items", book.get("sections", []))))
known = {chapter["path"] for chapter in every}

for chapter in every:
    here = posixpath.dirname(chapter["path"])

    def led(link, chapter=chapter, here=here):
        path, hash, anchor = link[2].partition("#")
        target = posixpath.normpath(posixpath.join(here, path))
        if "://" in path or not path:
            return link[0]
        target = target.removeprefix("../docs/")
        if target.startswith(("../", "internals/")) and target not in known:
            file = posixpath.normpath(posixpath.join("docs", target))
            return link[1] if posixpath.basename(file) in link[1] else f"{link[1]} (`{file}`)"
        to = posixpath.relpath(place(target), posixpath.dirname(place(chapter["path"])))
        return f"[{link[1]}]({to}{hash}{anchor})"

    chapter["content"] = re.sub(r"(?<!!)\[([^\]]*)\]\(([^)\s]+)\)", led, chapter["content"])

for chapter in every:
    chapter["path"] = place(chapter["path"])

json.dump(book, sys.stdout)
