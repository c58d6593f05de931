# To release: set the version in Cargo.toml and in the chart, run `make fixtures`, head its section of CHANGELOG.md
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
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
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
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: { persist-credentials: false }
      - run: git config --global --add safe.directory "$PWD"
      - run: make dist
      - run: apt-get install -y ./target/dist/*.deb && driftless demo
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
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
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: { persist-credentials: false }
      - name: Build and start the image
        run: |
          docker build --file packaging/Dockerfile --tag "driftless:$ARCH" --build-arg "COMMIT=${GITHUB_SHA::12}" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.revision=$GITHUB_SHA" .
          docker run --rm "driftless:$ARCH" --version
          docker run --rm --entrypoint sh "driftless:$ARCH" -c 'pg_dump --version && aws --version && jq --version'
          docker save --output "$ARCH.tar" "driftless:$ARCH"
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: image-${{ matrix.arch }}
          path: ${{ matrix.arch }}.tar

  sbom:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: { persist-credentials: false }
      - name: List the crates of Cargo.lock, which include those of the tests
        run: |
          docker run --rm --network none --volume "$PWD/Cargo.lock:/Cargo.lock:ro" anchore/syft:v1.44.0 \
            scan file:/Cargo.lock --source-name driftless --source-version "$GITHUB_REF_NAME" --output spdx-json \
            >driftless.spdx.json
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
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
      # Sigstore signs with this workflow's identity, so there is no key to keep.
      id-token: write
      attestations: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: { persist-credentials: false }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: dist-*, path: dist, merge-multiple: true }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: image-*, path: images, merge-multiple: true }
      - name: Name the image
        run: echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"
      - name: Package the chart, with this release's image
        run: |
          sed -i "s,^  repository: \"\"$,  repository: $IMAGE," packaging/chart/values.yaml
          helm package packaging/chart --version "${GITHUB_REF_NAME#v}" --destination dist
      - name: Write the checksums and the notes
        run: |
          (cd dist && sha256sum driftless* >SHA256SUMS)
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { inside = $2 == version; next } inside' CHANGELOG.md |
            sed -E "s,\]\(([^):]+)\),]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/\1),g" >notes.md
      - name: Push the image
        id: image
        run: |
          image=$IMAGE:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "images/$arch.tar"
            docker tag "driftless:$arch" "$image-$arch"
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          digest=$(docker buildx imagetools inspect "$image" --format '{{json .Manifest}}' | jq -r .digest)
          echo "digest=$digest" >>"$GITHUB_OUTPUT"
          printf '\n%s\n' "Image: \`$image@$digest\`" >>notes.md
      - name: Push the chart
        id: chart
        run: |
          charts=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm push dist/driftless-*.tgz "oci://$charts" 2>&1 | tee pushed
          echo "name=$charts/driftless" >>"$GITHUB_OUTPUT"
          echo "digest=$(grep -o 'sha256:[0-9a-f]*' pushed)" >>"$GITHUB_OUTPUT"
          printf '\n%s\n' "Chart: \`oci://$charts/driftless\`" >>notes.md
      - name: Sign the provenance of the files
        id: files
        uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with: { subject-checksums: dist/SHA256SUMS }
      - name: Sign the provenance of the image
        uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ env.IMAGE }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
      - name: Sign the provenance of the chart
        uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ steps.chart.outputs.name }}
          subject-digest: ${{ steps.chart.outputs.digest }}
          push-to-registry: true
      # With this file beside them, the packages can be verified while GitHub is unreachable.
      - run: cp "$BUNDLE" dist/provenance.sigstore.json
        env:
          BUNDLE: ${{ steps.files.outputs.bundle-path }}
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md dist/*
