#!/usr/bin/env python3
"""A member and a proxy before it, under one command line: whatever judges a server judges the proxy so.

    KV_SERVER="python3 /abs/path/tests/compat/behind_proxy.py /abs/path/kv" go test ./kv ./watch ./lease

The flags are a member's. Its clients' address is the proxy's, with whatever TLS was asked for; the member itself listens
elsewhere, in plain text. The process becomes the member, so that signals and exit codes are the member's; the proxy ends
with it. Without an address for clients on the command line there is no proxy.
"""

import ctypes
import os
import signal
import subprocess
import sys

LISTEN = "--listen-client-urls"

# What a member's flags for TLS with clients are called at the proxy. Those without a name there have no meaning there.
SECURE = {
    "--cert-file": "--cert-file",
    "--key-file": "--key-file",
    "--trusted-ca-file": "--trusted-ca-file",
    "--client-crl-file": "--client-crl-file",
    "--tls-min-version": "--tls-min-version",
    "--tls-max-version": "--tls-max-version",
    "--cipher-suites": "--listen-cipher-suites",
    "--client-cert-allowed-hostname": None,
}
SECURE_SWITCHES = {"--auto-tls": "--auto-tls", "--client-cert-auth": None}


def own_address():
    """An address that only this process uses. On 127.0.0.1, a client of another test could get the same port."""
    pid = os.getpid()
    return f"127.1.{pid >> 8 & 255}.{pid & 255}:2379"


def end_with_parent():
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)


def divide(flags):
    """What the proxy is to know of TLS, and the member's other flags."""
    words, secure, rest = iter(flags), [], []
    for word in words:
        if word in SECURE:
            value = next(words, "")
            secure += [SECURE[word], value] if SECURE[word] else []
        elif word in SECURE_SWITCHES:
            secure += [SECURE_SWITCHES[word]] if SECURE_SWITCHES[word] else []
        else:
            rest.append(word)
    return secure, rest


def place(flags, name):
    """Where the last value of a flag stands, which is the one that counts."""
    places = [at + 1 for at, word in enumerate(flags[:-1]) if word == name]
    return places[-1] if places else None


def main():
    program, flags = sys.argv[1], sys.argv[2:]
    at = place(flags, LISTEN)
    scheme, found, address = flags[at].partition("://") if at else ("", "", "")
    if found:
        secure = []
        if scheme == "https":
            secure, flags = divide(flags)
            secure += ["--data-dir", flags[place(flags, "--data-dir")]]
        behind = own_address()
        flags[place(flags, LISTEN)] = f"http://{behind}"
        # Without an address of its own, the proxy tells clients of the members.
        proxy = [program, "proxy", "--listen-addr", address, "--endpoints", behind, "--advertise-client-url=", *secure]
        subprocess.Popen(proxy, preexec_fn=end_with_parent)
    os.execv(program, [program, "server", *flags])


main()
