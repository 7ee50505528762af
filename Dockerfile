# Builds the hactl image by compiling in a container, which needs only Docker and takes as long as any first build. `make release`
# and `make image` compile on this machine instead. A node in a container needs the host's Docker socket, network and PID namespace;
# see docker-compose.yml.
ARG BUILD_IMAGE=rust:1-bookworm

FROM ${BUILD_IMAGE} AS build
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates clang g++ libclang-dev mold python3 iptables nftables netbase \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
ARG HACTL_RELEASE_URL=
ENV CARGO_TARGET_DIR=/target ROCKSDB_LIB_DIR=/target/rocksdb ROCKSDB_STATIC=1
RUN sh deploy/build-rocksdb "$ROCKSDB_LIB_DIR" && sh deploy/release/binary /hactl
RUN sh deploy/image /hactl >/image.tar && mkdir /image && tar -x -f /image.tar -C /image

FROM scratch
COPY --from=build /image /
EXPOSE 6443 6444
ENTRYPOINT ["hactl"]
CMD ["run", "--data-dir", "/var/lib/hactl"]
