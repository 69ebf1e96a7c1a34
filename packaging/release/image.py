"""Writes the container image for several architectures as an OCI archive. Needs no container engine."""

import hashlib
import json

from archives import compress, directory, file, link, tar

# kubeadm requires the last part to be "etcd". Without a host, container engines would assume Docker Hub.
REPOSITORY = "localhost/kv/etcd"
BIN = "usr/local/bin"
NAMES = ["etcd", "etcdctl", "etcdutl"]
DATA = "var/lib/etcd"
MEDIA = "application/vnd.oci.image."


def text(value):
    return json.dumps(value, separators=(",", ":")).encode()


def path(descriptor):
    return "blobs/" + descriptor["digest"].replace(":", "/")


def layer(binary, licenses):
    """Returns the image's only layer, uncompressed."""
    return tar({
        f"{BIN}/kv": file(binary, 0o755),
        **{f"{BIN}/{name}": link("kv") for name in NAMES},
        **{f"usr/share/doc/kv/{name}": file(content) for name, content in licenses.items()},
        DATA: directory(0o700),
        "tmp": directory(0o1777),
    })


def image(layers, version, etcd_version):
    """Returns an archive with one image for each architecture in `layers`, which maps it to its layer."""
    entries = {"oci-layout": file(text({"imageLayoutVersion": "1.0.0"}))}
    # kubeadm compares the tag with etcd's versions, so it starts with one.
    name = f"{REPOSITORY}:{etcd_version}_kv{version}"

    def blob(kind, data):
        digest = hashlib.sha256(data).hexdigest()
        entries[f"blobs/sha256/{digest}"] = file(data)
        return {"mediaType": MEDIA + kind, "digest": f"sha256:{digest}", "size": len(data)}

    def document(kind, **fields):
        return kind, text({"schemaVersion": 2, "mediaType": MEDIA + kind, **fields})

    def manifest(architecture, content):
        platform = {"architecture": architecture, "os": "linux"}
        config = blob("config.v1+json", text(platform | {
            "config": {
                "Env": [f"PATH=/{BIN}"],
                "WorkingDir": f"/{DATA}",
                "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
                "Cmd": [f"/{BIN}/etcd"],
                "Labels": {"org.opencontainers.image.title": "kv", "org.opencontainers.image.version": version},
            },
            "rootfs": {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256(content).hexdigest()]},
            "history": [{"created_by": "make dist"}],
        }))
        packed = blob("layer.v1.tar+gzip", compress(content))
        # Docker's classic image store reads only this file, which can give the name to only one architecture.
        if architecture == min(layers):
            entries["manifest.json"] = file(text([{"Config": path(config), "RepoTags": [name], "Layers": [path(packed)]}]))
        return blob(*document("manifest.v1+json", config=config, layers=[packed])) | {"platform": platform}

    index = blob(*document("index.v1+json", manifests=[manifest(*item) for item in sorted(layers.items())]))
    # podman reads the first annotation, and containerd the second.
    tag = {"annotations": {"org.opencontainers.image.ref.name": name, "io.containerd.image.name": name}}
    entries["index.json"] = file(document("index.v1+json", manifests=[index | tag])[1])
    return tar(entries)
