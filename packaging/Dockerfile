# The image of driftless, which runs as `nobody`. Build it in the root of a checkout, or of a source archive:
#   docker build -f packaging/Dockerfile -t registry.example.com/driftless:0.1.0 \
#     --build-arg COMMIT=$(git rev-parse --short=12 HEAD) .
FROM rust:1.100.1-bookworm AS build
WORKDIR /driftless
COPY scripts/needs.sh scripts/
RUN scripts/needs.sh build
COPY Cargo.toml Cargo.lock build.rs ./
COPY .cargo .cargo
COPY benches benches
COPY examples examples
COPY crates crates
COPY packaging/clone.schema.json packaging/
COPY src src
COPY tests tests
# What `driftless --version` names, such as the output of `git rev-parse --short=12 HEAD`.
ARG COMMIT=""
RUN DRIFTLESS_COMMIT=$COMMIT cargo build --release --locked --package driftless

# A later Debian than above, for its `pg_dump`, which must be at least as new as the server.
FROM debian:trixie-slim
# `on_promote` and `drill` need the shell, and the hooks in examples/on_promote need `aws` and `jq`. A raw PostgreSQL
# replica gets its schema by `pg_dump`.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends awscli ca-certificates curl jq libssl3t64 postgresql-client zlib1g \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /driftless/target/release/driftless /usr/local/bin/
USER 65534:65534
ENTRYPOINT ["driftless"]
