"""Takes commands from the book, so that the suites run what users read."""

import re
import textwrap

from files import REPOSITORY
from steps import Failure


def commands(page, words, section=None, replace=None):
    """Returns the only indented block of a page in docs/ that contains `words`, with its placeholders replaced."""
    text = (REPOSITORY / "docs" / page).read_text()
    if section:
        found = re.search(rf"^(#+) {re.escape(section)}\n(.*?)(?=^(?!\1#)#+ |\Z)", text, re.MULTILINE | re.DOTALL)
        if not found:
            raise Failure(f"{page} has no section {section!r}")
        text = found[2]
    blocks = [block for block in re.findall(r"(?:^    .*\n)+", text, re.MULTILINE) if words in block]
    if len(blocks) != 1:
        raise Failure(f"{page} has {len(blocks)} blocks with {words!r}, instead of one")
    block = textwrap.dedent(blocks[0])
    if block.startswith("$ "):
        block = "".join(re.findall(r"^[$>] (.*\n)", block, re.MULTILINE))
    for placeholder, value in (replace or {}).items():
        if placeholder not in block:
            raise Failure(f"{page} has no {placeholder!r} in:\n{block}")
        block = block.replace(placeholder, value)
    return block


# The name of the image after it is loaded from its archive.
IMAGE = re.search(r"localhost/kv/etcd:[\w.-]+", (REPOSITORY / "docs/guides/containers.md").read_text())[0]
