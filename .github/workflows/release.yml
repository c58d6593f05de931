# To release: set the version in Cargo.toml and in the chart, head its section of CHANGELOG.md
# "## VERSION (YYYY-MM-DD)", and push the tag vVERSION. A run by hand builds everything, and publishes nothing.
# So far this workflow was only checked with actionlint: run it by hand before the first tag.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  gate:
    uses: ./.github/workflows/gate.yml

  version:
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - name: The program, the chart and the changelog have the tag's version
        run: |
          set -x
          version=${GITHUB_REF_NAME#v}
          grep -Fx "version = \"$version\"" Cargo.toml
          grep -Fx "appVersion: \"$version\"" packaging/chart/Chart.yaml
          grep -x "## $version ([0-9-]*)" CHANGELOG.md

  packages:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    # The oldest supported system, because the program needs the glibc that it was built with.
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - run: git config --global --add safe.directory "$PWD"
      - run: make dist
      - run: apt-get install -y ./target/dist/*.deb && driftless demo
      - uses: actions/upload-artifact@v7
        with:
          name: dist-${{ matrix.runner }}
          path: target/dist/driftless*
          if-no-files-found: error

  image:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - name: Build and start the image
        run: |
          docker build --file packaging/Dockerfile --tag "driftless:$ARCH" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.revision=$GITHUB_SHA" .
          docker run --rm "driftless:$ARCH" --version
          docker save --output "$ARCH.tar" "driftless:$ARCH"
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ matrix.arch }}
          path: ${{ matrix.arch }}.tar

  sbom:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - name: List the crates of Cargo.lock, which include those of the tests
        run: |
          docker run --rm --network none --volume "$PWD/Cargo.lock:/Cargo.lock:ro" anchore/syft:v1.44.0 \
            scan file:/Cargo.lock --source-name driftless --source-version "$GITHUB_REF_NAME" --output spdx-json \
            >driftless.spdx.json
      - uses: actions/upload-artifact@v7
        with: { name: dist-sbom, path: driftless.spdx.json }

  # The only job that may write. It runs nothing that was built.
  publish:
    if: github.event_name == 'push'
    needs: [gate, version, packages, image, sbom]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - uses: actions/download-artifact@v8
        with: { pattern: dist-*, path: dist, merge-multiple: true }
      - uses: actions/download-artifact@v8
        with: { pattern: image-*, path: images, merge-multiple: true }
      - name: Write the checksums and the notes
        run: |
          (cd dist && sha256sum driftless* >SHA256SUMS)
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { inside = $2 == version; next } inside' CHANGELOG.md |
            sed -E "s,\]\(([^):]+)\),]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/\1),g" >notes.md
      - name: Push the image
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "images/$arch.tar"
            docker tag "driftless:$arch" "$image-$arch"
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          printf '\n%s\n' "Image: \`$image\`" >>notes.md
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md dist/*
