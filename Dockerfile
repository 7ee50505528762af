# Builds a small hactl image by compiling in a container, which needs only Docker and takes several minutes. `make image` uses the
# locally built binary instead. A node in a container needs the host's Docker socket, network and PID namespace; see
# docker-compose.yml.
FROM rust:1-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends clang libclang-dev mold iptables nftables netbase && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
ENV CARGO_TARGET_DIR=/target
RUN cargo build --release --locked --package hactl
RUN sh deploy/image /target/release/hactl >/image.tar && mkdir /image && tar -x -f /image.tar -C /image

FROM scratch
COPY --from=build /image /
EXPOSE 6443 6444
ENTRYPOINT ["hactl"]
CMD ["run", "--data-dir", "/var/lib/hactl"]
