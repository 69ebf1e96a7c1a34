"""Writes tar archives whose bytes depend only on their content and on SOURCE_DATE_EPOCH."""

import gzip
import io
import os
import tarfile
from pathlib import PurePosixPath


def file(content, mode=0o644):
    return tarfile.REGTYPE, mode, content, ""


def directory(mode=0o755):
    return tarfile.DIRTYPE, mode, b"", ""


def link(target):
    return tarfile.SYMTYPE, 0o777, b"", target


def tar(entries):
    """Returns an archive of `entries`, which maps paths to files, directories and links. Adds parent directories."""
    parents = {str(parent): directory() for path in entries for parent in PurePosixPath(path).parents[:-1]}
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for path, (kind, mode, content, target) in sorted((parents | entries).items()):
            entry = tarfile.TarInfo(path)
            entry.type, entry.mode, entry.size, entry.linkname = kind, mode, len(content), target
            entry.mtime = int(os.environ["SOURCE_DATE_EPOCH"])
            archive.addfile(entry, io.BytesIO(content))
    return out.getvalue()


def compress(data):
    return gzip.compress(data, compresslevel=6, mtime=0)
