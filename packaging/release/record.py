#!/usr/bin/env python3
"""Records a real run of `kv local up` with a killed leader, as an animated SVG: record.py BINARY OUT

Both terminals show the output of the commands with its real timing. Only the typing is simulated. Needs the default ports.
"""

import fcntl
import html
import os
import re
import select
import signal
import struct
import sys
import tempfile
import termios
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/harness"))
from launcher import launch

COLUMNS = 80
# Each command, and the seconds that the viewer gets to read its output.
COMMANDS = [
    ("export ETCDCTL_ENDPOINTS=127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379", 0.3),
    ("kv put greeting hello", 1),
    ("kv local kill leader", 1.5),
    ("kv put greeting 'still here'", 1.5),
    ("kv local status", 5),
]
# In pixels: the size of a character, and the margin.
WIDTH, HEIGHT, MARGIN = 8.4, 18, 14
COLORS = dict(zip(range(30, 38), "#6e7681 #ff7b72 #3fb950 #d29922 #58a6ff #bc8cff #39c5cf #e6edf3".split()))


class Terminal:
    """Interprets text with colours, carriage returns and line erasure, and keeps every state of the screen."""

    def __init__(self):
        self.master, self.slave = os.openpty()
        fcntl.ioctl(self.slave, termios.TIOCSWINSZ, struct.pack("4H", 24, COLUMNS, 0, 0))
        self.lines, self.column, self.style, self.history = [[]], 0, {}, []

    def show(self, text):
        for arguments, code, character in re.findall(r"\x1b\[([\d;?]*)(\w)|(.)", text, re.DOTALL):
            if code == "m":
                self.set_style(arguments)
            elif code == "K":
                del self.lines[-1][self.column:]
            elif character == "\r":
                self.column = 0
            elif character == "\n":
                self.lines.append([])
                self.column = 0
            elif character:
                if self.column == COLUMNS:
                    self.lines.append([])
                    self.column = 0
                self.lines[-1][self.column:self.column + 1] = [(character, self.style)]
                self.column += 1
        self.history.append((time.monotonic(), [markup(line) for line in self.lines]))

    def set_style(self, arguments):
        for number in (int(word or 0) for word in arguments.split(";")):
            change = {1: {"font-weight": "bold"}, 2: {"fill": "#8b949e"}}.get(number, {})
            if color := COLORS.get(number) or COLORS.get(number - 60):
                change = {"fill": color}
            self.style = {} if number in (0, 22, 39) else self.style | change

    def text(self):
        return "\n".join("".join(character for character, _ in line) for line in self.lines)


def markup(line):
    runs = []
    for character, style in line:
        if not runs or runs[-1][0] != style:
            runs.append([style, ""])
        runs[-1][1] += character
    attributes = lambda style: "".join(f' {name}="{value}"' for name, value in style.items())
    return "".join(f"<tspan{attributes(style)}>{html.escape(text)}</tspan>" for style, text in runs)


def record(directory, environment):
    terminals = cluster, client = Terminal(), Terminal()

    def wait(seconds=60, until=None):
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not (until and until()):
            for terminal in terminals:
                if select.select([terminal.master], [], [], 0.005)[0]:
                    terminal.show(os.read(terminal.master, 65536).decode())
        assert not until or until(), f"timeout:\n{cluster.text()}\n{client.text()}"

    def start(terminal, command):
        terminal.show("\x1b[32m$\x1b[0m ")
        for word in re.findall(r"\S+ ?", command):
            wait(0.15)
            terminal.show(f"\x1b[1m{word}\x1b[0m")
        wait(0.3)
        terminal.show("\n")
        if export := re.fullmatch(r"export (\w+)=(.*)", command):
            environment[export[1]] = export[2]
        streams = dict.fromkeys(["stdin", "stdout", "stderr"], terminal.slave)
        return launch(["bash", "-c", command], cwd=directory, env=environment, **streams)

    up = start(cluster, "kv local up")
    try:
        wait(until=lambda: "Ready" in cluster.text())
        wait(1.5)
        for command, pause in COMMANDS:
            process = start(client, command)
            wait(until=lambda: process.poll() is not None)
            wait(pause)
            assert process.returncode == 0, client.text()
    finally:
        up.send_signal(signal.SIGINT)
        up.wait()
    return terminals


def animate(terminal, top, begin, end):
    """Yields one text element for each content of each line. Without animation, the last state is visible."""
    for row in range(len(terminal.lines)):
        changes = []
        for at, lines in terminal.history:
            if row < len(lines) and (not changes or changes[-1][1] != lines[row]):
                changes.append(((at - begin) / (end - begin), lines[row]))
        for (since, content), (until, _) in zip(changes, changes[1:] + [(1, "")]):
            last = "visible" if until == 1 else "hidden"
            if content:
                yield (f'<text x="{MARGIN}" y="{top + MARGIN + row * HEIGHT + 13}" visibility="{last}" xml:space="preserve">{content}'
                       f'<animate attributeName="visibility" values="hidden;visible;{last}" calcMode="discrete" '
                       f'keyTimes="0;{since:.4f};{until:.4f}" dur="{end - begin:.1f}s" repeatCount="indefinite"/></text>')


def svg(terminals, begin, end):
    width, top, elements = round(COLUMNS * WIDTH + 2 * MARGIN), 0, []
    for terminal in terminals:
        height = len(terminal.text().rstrip().splitlines()) * HEIGHT + 2 * MARGIN
        elements.append(f'<rect y="{top}" width="{width}" height="{height}" rx="6" fill="#161b22"/>')
        elements += animate(terminal, top, begin, end)
        top += height + 6
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{top - 6}" viewBox="0 0 {width} {top - 6}" '
        'font-family="ui-monospace, Menlo, Consolas, DejaVu Sans Mono, monospace" font-size="14" fill="#e6edf3">',
        "<title>kv local up starts three members. The leader is killed, and writes continue.</title>",
        *elements, "</svg>\n",
    ])


def main(binary, out):
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "kv").symlink_to(Path(binary).resolve())
        begin = time.monotonic()
        terminals = record(directory, {"PATH": f"{directory}:/usr/bin:/bin", "TERM": "xterm", "LANG": "C.UTF-8"})
        Path(out).write_text(svg(terminals, begin, time.monotonic()))
    print(*(terminal.text() for terminal in terminals), sep="\n")


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) == 3 else sys.exit(__doc__)
