"""Clients whose `:authority` is not a host and a port, against a member and a proxy, with and without TLS: main.py KV

gRPC for Python has the same core as etcd's C++ client. Run this with the Python environment of ../run.py.
"""

import os
import socket
import sys
import tempfile
from pathlib import Path

import grpc

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[2] / "harness"))
from launcher import TIMEOUT, Member, initial_cluster, launch, run, until

KV = sys.argv[1]
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


def check_python(channel):
    call = lambda method, request: channel.unary_unary(f"/etcdserverpb.KV/{method}")(request, TIMEOUT, wait_for_ready=True)
    for _ in range(20):
        value = os.urandom(1 << 14)
        call("Put", b"\n\x01a\x12\x80\x80\x01" + value)
        assert value in call("Range", b"\n\x01a")


def send_headers(port, block, wanted):
    """Sends a request with this header block, and reads until the response contains `wanted`."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as connection:
        connection.sendall(PREFACE + bytes([0, 0, len(block), 1, 5, 0, 0, 0, 1]) + block)
        received = b""
        while wanted not in received:
            received += (more := connection.recv(4096))
            assert more, received


def check(top, ca):
    member = Member(top, "secure" if ca else "plain", "https" if ca else "http")
    tls = [f"--cert-file={ca}", "--key-file=key.pem"] if ca else []
    sockets = [f"--listen-client-urls={member.url},unix://{top}/socket", "--host-whitelist=127.0.0.1"]
    # On other ports, all HTTP/2 without TLS is gRPC, to which the whitelist does not apply.
    http_port = member.ports.take()
    sockets.append(f"--listen-client-http-urls=http://127.0.0.1:{http_port}")
    member.spawn([KV, "server"], [initial_cluster([member]), *tls, *sockets])
    address, unused = (f"127.0.0.1:{member.ports.take()}" for _ in range(2))
    trust = [f"--cacert={ca}"] if ca else []
    proxy = launch([KV, "proxy", f"--endpoints={member.url}", f"--listen-addr={address}", *tls, *trust], top / "proxy.log")
    try:
        check_python(grpc.insecure_channel(f"unix://{top}/socket"))
        for server in [f"127.0.0.1:{member.client_port}", address]:
            if not ca:
                check_python(grpc.insecure_channel(f"ipv4:///{server},{unused}"))
            run("go", "run", ".", ca, server, unused, cwd=HERE, timeout=None)
        if not ca:
            send_headers(http_port, b"\x82\x86\x04\x08/version\x01\x0f127.0.0.1:1,b:2", b"Host header was unrecognized")
            # An index beyond the table ends the connection with GOAWAY.
            send_headers(member.client_port, b"\xfe", bytes([7, 0, 0, 0, 0, 0]))
            until(lambda: "after a protocol error" in member.log.read_text())
    finally:
        proxy.kill()
        member.close()


with tempfile.TemporaryDirectory() as top:
    os.chdir(top)
    names = ["-subj", "/O=test", "-addext", "subjectAltName=IP:127.0.0.1"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "key.pem", "-out", "cert.pem", *names)
    for ca in ["", f"{top}/cert.pem"]:
        check(Path(top), ca)
print("authority: ok")
