# The shop's sample application (tests/samples). Build it from the repository root:
#
#   docker build -f examples/shop/Dockerfile -t lictor-sample:0.1.0 .

# The version in rust-toolchain.toml.
FROM rust:1.95.0-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo rustc -p lictor-samples --bin sample --release --locked -- -C target-feature=+crt-static

FROM scratch
COPY --from=build /src/target/release/sample /sample
USER 65532
ENTRYPOINT ["/sample"]
