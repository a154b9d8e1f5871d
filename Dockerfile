# Builds the image that `cargo xtask package --profile release` writes without a container engine; change both together.
#
#   docker build --tag lictor:0.7.0 .

# The version in rust-toolchain.toml.
FROM rust:1.95.0-bookworm AS build
WORKDIR /src
COPY . .
# Only lictor-cli is selected: a workspace build would enable the test-only feature `fault-injection`.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    AWS_LC_SYS_NO_JITTER_ENTROPY=1 \
    cargo rustc -p lictor-cli --features packaged --bin lictor --release --locked -- -C target-feature=+crt-static \
    && install -D -m 0755 target/release/lictor /rootfs/lictor
# The image has no dynamic loader, so the binary must not request one.
RUN readelf --program-headers /rootfs/lictor > /tmp/headers && ! grep INTERP /tmp/headers
RUN mkdir -p /rootfs/etc/ssl/certs \
    && cat /usr/share/ca-certificates/mozilla/*.crt > /rootfs/etc/ssl/certs/ca-certificates.crt
# What users of Consul's image rely on. A new volume takes its owner from the directory that it covers.
RUN mkdir -p /rootfs/bin /rootfs/consul/config /rootfs/consul/data \
    && chown 65532:65532 /rootfs/consul/config /rootfs/consul/data \
    && mkdir -m 1777 /rootfs/tmp \
    && ln -s /lictor /rootfs/bin/consul \
    && ln -s /lictor /rootfs/bin/lictor

FROM scratch
COPY --from=build /rootfs/ /
USER 65532
EXPOSE 8300 8301 8301/udp 8302 8302/udp 8500 8600 8600/udp
ENTRYPOINT ["/lictor"]
CMD ["agent", "-dev", "-client", "0.0.0.0"]
