# A small image of driftless that runs as `nobody` and has no shell. Build it in the root of the checkout:
#   docker build -f packaging/Dockerfile -t registry.example.com/driftless:0.1.0 .
FROM rust:1.95.0-bookworm AS build
WORKDIR /driftless
COPY scripts/needs.sh scripts/
RUN scripts/needs.sh build
COPY Cargo.toml Cargo.lock build.rs ./
COPY .cargo .cargo
# `driftless --version` names the commit.
COPY .git .git
COPY benches benches
COPY examples examples
COPY crates crates
COPY packaging/clone.schema.json packaging/
COPY src src
COPY tests tests
RUN cargo build --release --locked --package driftless

# The same Debian release as above, because driftless needs its glibc, libgcc and OpenSSL. It also has CA certificates.
FROM gcr.io/distroless/cc-debian12
# The Helm chart keeps a container open for commands such as `driftless promote`. It runs `sleep`.
COPY --from=build /usr/bin/sleep /usr/bin/
COPY --from=build /usr/lib/*-linux-gnu/libz.so.1 /usr/lib/
COPY --from=build /driftless/target/release/driftless /usr/local/bin/
USER 65534:65534
ENTRYPOINT ["driftless"]
