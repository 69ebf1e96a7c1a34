#!/usr/bin/env python3
"""Writes the generated pages of the reference: packaging/reference.py KV DIRECTORY

The flags and commands come from the help of KV. The metrics and errors come from the tables that `KV __reference` prints.
"""

import itertools
import json
import re
import subprocess
import sys
import textwrap
from pathlib import Path

WIDTH = 140

FLAGS = """\
# Server flags

These are the flags of `kv server` and `etcd`. [Commands](commands.md) has the flags of the other programs.

A flag can also be set in the environment: `--data-dir` is `ETCD_DATA_DIR`. It is an error to set both, except for `kv server` at a
terminal, where the flag wins. `--host` and `--port` have no variable.

In a `--config-file`, most keys are the names of the flags without the dashes. As in etcd, the TLS settings are in the sections
`client-transport-security` and `peer-transport-security`.
"""

COMMANDS = """\
# Commands

`kv COMMAND --help` prints the same text. [Server flags](flags.md) describes `kv server`.
"""

METRICS = """\
# Metrics

A member serves these metrics for Prometheus at `/metrics`, on its client URLs and on `--listen-metrics-urls`. Most metrics with labels
appear only after their first event. Names that begin with `kv_` are kv's own, and the others are etcd's.
[Monitoring](../guides/monitoring.md) says which to watch.

`kv proxy` serves its own `etcd_grpc_proxy_*` metrics at `/proxy/metrics`. Its `/metrics` returns those of a member.
"""

ERRORS = """\
# Errors

These are the errors of the v3 API, by gRPC code. A name in braces stands for a value. `kv` prints the advice below its error message.
Under the name `etcdctl`, it prints only the message. The last two sections have errors that are not responses of a member.
"""


def prose(text):
    """Converts plain text to Markdown. Flags become code."""
    parts = re.split(r"(`[^`]+`|(?<![\w-])--[a-z][\w-]*(?:=[\w-]+)?)", text)
    return "".join(f"`{part.strip('`')}`" if at % 2 else re.sub(r"([\\<*\[])", r"\\\1", part) for at, part in enumerate(parts))


def sentence(text):
    text = re.sub(r"^(?!kv\b|etcd)[a-z]+\b", lambda word: word[0].capitalize(), text)
    return text if text.endswith((".", ":", "?", "…")) else text + "."


def wrap(text, first="", rest=""):
    # A line does not end inside short code.
    text = re.sub(r"`[^`]+`", lambda code: code[0].replace(" ", "\0") if len(code[0]) < 80 else code[0], text)
    lines = textwrap.wrap(text, WIDTH - 1, initial_indent=first, subsequent_indent=rest, break_long_words=False, break_on_hyphens=False)
    return "\n".join(lines).replace("\0", " ")


def item(term, *lines):
    """Returns an item of a list. Unlike a table, a list fits a narrow screen."""
    return "\\\n".join([wrap(term, "- ", "  "), *(wrap(line, "  ", "  ") for line in lines)])


def fence(language, text):
    return f"```{language}\n{text}\n```"


def find_all(pattern, text, count):
    found = re.findall(pattern, text, re.MULTILINE)
    assert len(found) == count > 0, f"{pattern} matches {len(found)} of {count} rows"
    return found


def output_of(kv, *words):
    return subprocess.run([kv, *words], check=True, capture_output=True, text=True, env={}).stdout


def tables(kv):
    return json.loads(output_of(kv, "__reference"))


class Help:
    """The output of `kv WORDS --help`: paragraphs of text, and indented sections by heading."""

    def __init__(self, kv, *words, flag="--help"):
        output = output_of(kv, *words, flag)
        self.paragraphs, self.sections = [], {}
        for block in output.strip().split("\n\n"):
            heading, _, body = block.partition("\n")
            if body.startswith("  "):
                self.sections[heading.rstrip(":")] = textwrap.dedent(body)
            elif not block.startswith('Use "'):
                self.paragraphs.append(block)

    def rows(self, heading):
        """Returns the two columns of a section."""
        text = self.sections.get(heading, "")
        rows = [tuple(re.split(r"  +", line.strip(), maxsplit=1)) for line in text.splitlines()]
        return [row for row in rows if row[0] != "-h, --help"]

    def commands(self):
        rows = [row for heading in self.sections if re.search("commands", heading, re.IGNORECASE) for row in self.rows(heading)]
        return [row for row in rows if row[0] not in ("help", "options", "completion")]


def flag_item(name, text, default=""):
    return item(f"`{name}`" + (f", default `{default}`" if default else ""), prose(sentence(text)))


def flags_page(kv):
    help = Help(kv, "server")
    start = [flag_item(*row) for row in help.rows("Getting started")]
    blocks = ["## Getting started", "\n".join(start)]
    for heading, text in help.sections.items():
        if heading not in ("Usage", "Getting started", "Examples"):
            rows = find_all(r"^(--\S+) '(.*)'\n  (.*)", text, len(text.splitlines()) / 2)
            blocks += [f"## {heading.capitalize()}", "\n".join(flag_item(name, about, default) for name, default, about in rows)]
    # The last group has the flags without effect.
    blocks.insert(-1, "kv accepts these flags of etcd, so that existing settings work.")
    return blocks


def flag_list(title, rows):
    def split(text):
        found = re.fullmatch(r'(.*) (?:\(default ["\[]?([^ "\]]+)["\]]?\)|\[default: (\S+)\])', text)
        return (found[1], found[2] or found[3]) if found else (text,)

    return [title, "\n".join(flag_item(name, *split(text)) for name, text in rows)] if rows else []


def link(words):
    return f"[`{words[-1]}`](#kv-{'-'.join(words)})"


def command_section(kv, words, client_flags):
    """Describes a command, and then the commands below it."""
    help = Help(kv, *words)
    blocks = [f"{'#' * min(len(words) + 1, 3)} kv {' '.join(words)}"]
    # Paragraphs with line breaks keep their layout. Adjacent ones share a block.
    for has_layout, group in itertools.groupby(help.paragraphs, lambda text: "\n" in text):
        texts = list(group)
        blocks += [fence("text", "\n\n".join(texts))] if has_layout else [wrap(prose(sentence(text))) for text in texts]
    commands = help.commands()
    if not commands:
        blocks.append(fence("text", help.sections["Usage"]))
    # Most groups of commands only repeat the examples of their commands.
    if "Examples" in help.sections and (not commands or words in (["proxy"], ["bench"])):
        blocks += ["Examples:", fence("sh", help.sections["Examples"])]

    shared = []
    if commands:
        blocks.append("\n".join(wrap(f"{link([*words, name])}: {prose(about)}", "- ", "  ") for name, about in commands))
        shared = [row for row in Help(kv, *words, commands[0][0]).rows("Global Flags") if row not in help.rows("Global Flags")]
    if "Aliases" in help.sections:
        blocks += ["Aliases:", "\n".join(f"- `{alias}` is `{command}`" for alias, command in help.rows("Aliases"))]
    blocks += flag_list("Arguments:", help.rows("Arguments"))
    blocks += flag_list("Flags:", [row for row in help.rows("Flags") if row not in shared])
    if words == ["ctl"]:
        blocks += flag_list("Flags of all its commands. Each also has a variable, such as `ETCDCTL_ENDPOINTS`:", client_flags)
    elif set(client_flags) <= set(shared):
        blocks.append("Its commands also have the flags of [`kv ctl`](#kv-ctl).")
    else:
        blocks += flag_list("Flags of all its commands:", shared)
    return blocks + [block for name, _ in commands for block in command_section(kv, [*words, name], client_flags)]


def commands_page(kv):
    client_flags = Help(kv, flag="options").rows("Flags of all commands")
    programs = [row for row in Help(kv).rows("Programs") if row[0] != "server"]
    index = "\n".join(wrap(f"{link([name])}: {prose(about)}", "- ", "  ") for name, about in programs)
    return [index, *(block for name, _ in programs for block in command_section(kv, [name], client_flags))]


def metric_item(name, kind, about, labels=()):
    labels = " by " + ", ".join(f"`{label}`" for label in labels) if labels else ""
    return item(f"`{name}`", f"{prose(sentence(about))} {kind.capitalize()}{labels}.")


def metric_list(metrics):
    return "\n".join(metric_item(**metric) for metric in metrics)


def metrics_page(kv):
    metrics = tables(kv)["metrics"]
    blocks = []
    for section in metrics["sections"]:
        blocks += ["## " + section["title"], metric_list(section["metrics"])]

    scrape = metrics["archiver"]
    rows = find_all(r"^# HELP (\w+) (.*)\n# TYPE \1 (\w+)", scrape, scrape.count("# TYPE"))
    return [
        *blocks, "## Extensive metrics", "A member exports these only with `--metrics=extensive`.", metric_list(metrics["extensive"]),
        "## The archiver", "`kv archive run` serves these on its `--listen-metrics-urls`.",
        "\n".join(metric_item(name, kind, about) for name, about, kind in rows),
    ]


def error_item(message, advice):
    def line(text):
        # In advice, a command is indented, or follows a colon and two spaces.
        parts = re.split(r"(?:^|(?<=:))  +(\S.*?)(?=, | with |  |$)", text)
        return " ".join("".join(f" `{part}`" if at % 2 else prose(part) for at, part in enumerate(parts)).split())

    return item(f"`{message}`", *map(line, advice.splitlines()))


def error_list(errors):
    return "\n".join(error_item(error["message"], error["advice"]) for error in errors)


def errors_page(kv):
    errors = tables(kv)["errors"]
    # A row with the text {reason} only passes on another error.
    api = [error for error in errors["api"] if error["message"] != "{reason}"]
    api.sort(key=lambda error: (error["code"], error["message"]))

    blocks = []
    for code, group in itertools.groupby(api, lambda error: error["code"]):
        blocks += [f"## {errors['codes'][code]} ({code})", error_list(group)]

    listed = {error["message"] for error in api}
    others = [error for error in errors["others"] if error["message"] not in listed]
    return [
        *blocks, "## TLS", "The first entry that is a part of the message applies.", error_list(errors["tls"]),
        "## Connections, startup and files", "Each entry is a part of the message.", error_list(others),
    ]


PAGES = {
    "flags.md": (FLAGS, flags_page, "the help of kv server"),
    "commands.md": (COMMANDS, commands_page, "the help of each command"),
    "metrics.md": (METRICS, metrics_page, "src/foundations/metrics/lib.rs and src/programs/archive/metrics.rs"),
    "errors.md": (ERRORS, errors_page, "src/foundations/api/error/catalogue.rs and src/commands/cmdline/advice.rs"),
}


def main(kv, directory):
    directory.mkdir(parents=True, exist_ok=True)
    for name, (introduction, page, origin) in PAGES.items():
        blocks = [f"<!-- Generated by `make generate` from {origin}. Do not edit. -->", introduction.strip(), *page(kv)]
        (directory / name).write_text("\n\n".join(blocks) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute(), Path(sys.argv[2])) if len(sys.argv) == 3 else sys.exit(__doc__)
