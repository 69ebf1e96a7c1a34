#!/usr/bin/env python3
"""Five programs, each with the client library that its language uses, against a server.

    tests/compat/clients/run.py PROGRAM DIRECTORY [LANGUAGE…]

DIRECTORY gets what is built and installed. If PROGRAM is "build", nothing else happens. docs/guides/clients.md says
how the server is started, and what each program prints.
"""

import concurrent.futures
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "harness"))
from launcher import ISOLATED, launch, log_tail, run

HERE = pathlib.Path(__file__).resolve().parent
PAGE = HERE.parents[2] / "docs/guides/clients.md"
LANGUAGES = ["go", "java", "node", "python", "rust"]
TOOLS = {"go": ["go"], "java": ["java", "mvn"], "node": ["node", "npm"], "python": ["python3"], "rust": ["cargo", "cc"]}
PIP = ["-m", "pip", "install", "-q", "--disable-pip-version-check", "--require-hashes"]
PATIENCE = 60


def prepare(language, out):
    """Installs what a program needs, and returns the words that start it."""
    source = HERE / language
    out.mkdir(parents=True, exist_ok=True)
    if language == "go":
        run("go", "build", "-o", out / "client", ".", cwd=source)
        return [out / "client"]
    if language == "java":
        jars = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies"
        # The class path must not keep the jars of an earlier version.
        shutil.rmtree(out)
        run("mvn", "-q", "-B", "-f", source / "pom.xml", "validate", jars, f"-DoutputDirectory={out}")
        return ["java", "-cp", f"{out}/*", source / "Main.java"]
    if language == "node":
        for name in ["package.json", "package-lock.json", "main.js"]:
            shutil.copy(source / name, out)
        run("npm", "ci", "--engine-strict", "--ignore-scripts", "--no-audit", "--no-fund", cwd=out)
        return ["node", out / "main.js"]
    if language == "python":
        python = out / "bin/python"
        run("python3", "-m", "venv", out)
        run(python, *PIP, "-r", source / "build.txt")
        run(python, *PIP, "--no-build-isolation", "-r", source / "requirements.txt")
        return [python, source / "main.py"]
    # rust
    protoc = shutil.which("protoc")
    if not protoc:
        protoc = out / "protoc/data/bin/protoc"
        if not protoc.exists():
            run("python3", *PIP, "--target", out, "-r", source / "protoc.txt")
    settings = os.environ | {"PROTOC": str(protoc), "CARGO_TARGET_DIR": str(out)}
    run("cargo", "build", "--locked", cwd=source, env=settings, timeout=None)
    return [next(out.glob("*-linux-*/debug/client"))]


def prepare_timed(language, out):
    began = time.monotonic()
    words = prepare(language, out)
    print(f"{language}: built in {time.monotonic() - began:.0f} s", flush=True)
    return words


def set_in(text):
    return [line[4:] for line in text.splitlines() if line.startswith("    ")]


def fits(printed, wanted):
    """Whether a line is as the page shows it; `…` is what differs."""
    return re.fullmatch(".*".join(map(re.escape, wanted.split("…"))), printed)


def main():
    program, out, *languages = sys.argv[1:]
    program, out = pathlib.Path(program).resolve(), pathlib.Path(out).resolve()
    languages = languages or LANGUAGES
    for name in languages:
        missing = [tool for tool in TOOLS[name] if not shutil.which(tool)]
        if missing:
            sys.exit(f"{name}: {', '.join(missing)} not found. Install it, or select other languages with ONLY.")
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        # The one that takes longest goes first.
        ready = {name: pool.submit(prepare_timed, name, out / name) for name in reversed(languages)}
        commands = {name: built.result() for name, built in ready.items()}
    if program.name == "build":
        return

    before, after = PAGE.read_text().split("\nEach program prints:\n")
    wanted = set_in(after.split("\n## ")[0])
    typed = [line[2:] for line in set_in(before) if line.startswith("$ ")]
    # Whoever types is slower than a server that starts.
    ready = "until (: </dev/tcp/127.0.0.1/2379) && grep -q 'ready to serve client' server.log; do sleep 0.1; done 2>/dev/null"
    typed = [f"{line}\n{ready}" if line.endswith("&") else line for line in typed]
    failed = 0
    for name in languages:
        # A server of its own, in a network of its own, where the ports of the page are free.
        with tempfile.TemporaryDirectory() as place:
            os.symlink(program, f"{place}/kv")
            words = " ".join(f"'{word}'" for word in commands[name])
            script = "\n".join(["ip link set lo up", *typed, f"{words} >printed"])
            path, log = f"{place}:{os.environ['PATH']}", f"{place}/log"
            child = launch([*ISOLATED, "bash", "-c", script], log, cwd=place, env=os.environ | {"PATH": path})
            try:
                ended = child.wait(PATIENCE)
            except subprocess.TimeoutExpired:
                child.kill()
                ended = f"still running after {PATIENCE} s"
            printed = pathlib.Path(place, "printed")
            printed = printed.read_text().splitlines() if printed.exists() else []
            good = ended == 0 and len(printed) == len(wanted) and all(map(fits, printed, wanted))
            failed += not good
            print(f"{name}: {'ok' if good else 'FAILED'}")
            if not good:
                server = pathlib.Path(place, "server.log")
                server = log_tail(server) if server.exists() else ""
                print(f"ended: {ended}", *printed, log_tail(log, 50), server, sep="\n")
    print(f"clients: {len(languages) - failed} passed, {failed} failed")
    sys.exit(failed > 0)


main()
