# Builds the container image with Docker, from the top of the repository: docker build -f packaging/Dockerfile -t kv .
# `make dist` needs no Docker. The image contains only the binary, its etcd names and the data directory. See
# docs/guides/containers.md.
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN make build PROFILE=dist \
    && make install PROFILE=dist DESTDIR=/out \
    && rm -r /out/usr/local/share \
    && install -d -m 700 /out/var/lib/etcd

FROM scratch
COPY --from=build /out/ /
ENV PATH=/usr/local/bin
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]
