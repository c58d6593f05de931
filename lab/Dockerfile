# The image in which setup.sh runs.
FROM debian:bookworm-slim
RUN apt-get update && apt-get install -y --no-install-recommends age && rm -rf /var/lib/apt/lists
