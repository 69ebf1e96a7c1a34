"""Traefik's watch delivers new routes in each outage, and their deletion."""

from pathlib import Path
from urllib.error import HTTPError

from support import SETTINGS, Cluster, expect, http, launch, until


def add_route(number):
    """Routes a host name to Traefik's own API, so that the test needs no backend."""
    cluster.kv("put", f"traefik/http/routers/{number}/service", "api@internal")
    cluster.kv("put", f"traefik/http/routers/{number}/rule", f"Host(`{number}.test`)")


def is_routed(number):
    try:
        return "Version" in http("http://127.0.0.1/api/version", headers={"Host": f"{number}.test"})
    except HTTPError as error:
        expect(error.code, 404)
        return False


cluster = Cluster(prefix="traefik")
add_route(0)
Path("traefik.yml").write_text(SETTINGS["traefik"] + "api: {}\nglobal: {checkNewVersion: false}\n")
launch(["traefik", "--configFile=traefik.yml"], "traefik.log")
until(lambda: is_routed(0))

for number in cluster.leader_kills():
    add_route(number)
    until(lambda: is_routed(number))

cluster.kv("del", "traefik/http/routers/0/", "--prefix")
until(lambda: not is_routed(0))
expect([number for number in range(4) if is_routed(number)], [1, 2, 3])
