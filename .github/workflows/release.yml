# Builds a release when a version is tagged: packages, archives and container images for x86-64 and arm64, the book, checksums, and the list of
# crates in each program (SBOM). `make package` builds the same on any Debian machine.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    needs: ci
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, architecture: amd64 }
          - { runner: ubuntu-24.04-arm, architecture: arm64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v7
      - name: Compare the tag with the version in Cargo.toml
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # In the oldest supported Debian, because programs need at least the C library that they were built with.
      - name: Build
        run: |
          docker run --rm --volume "$PWD:/src" --workdir /src --env FORMS="deb tar wheel sbom" rust:1-bookworm \
            sh -c 'scripts/setup.sh sbom && make package'
      - name: Install the package on a new Debian, and run a task
        run: |
          docker run --rm --volume "$PWD/target/packages:/packages:ro" debian:bookworm-slim sh -ec '
            apt-get update -qq && apt-get install -qq /packages/sched_*.deb >/dev/null
            schednode dev --data-dir /tmp/sched >/dev/null 2>&1 &
            schedcli --deadline 30s enqueue --sample ok --wait'
      - name: Build and upload the container image
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          IMAGE=$(echo "$IMAGE:${GITHUB_REF_NAME#v}-${{ matrix.architecture }}" | tr '[:upper:]' '[:lower:]')
          IMAGE=$IMAGE deploy/image.sh
          echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          docker push "$IMAGE"
      - name: Name the lists of crates after the architecture
        run: |
          cd target/packages
          for file in *.cdx.json; do sudo mv "$file" "${file%.cdx.json}-${{ matrix.architecture }}.cdx.json"; done
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.architecture }}
          path: target/packages/*.*
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          path: release
          merge-multiple: true
      - name: Join the images under one name
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          image=$(echo "$IMAGE" | tr '[:upper:]' '[:lower:]')
          version=${GITHUB_REF_NAME#v}
          echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          docker buildx imagetools create --tag "$image:$version" --tag "$image:latest" "$image:$version-amd64" "$image:$version-arm64"
      - name: Build the book
        run: |
          docker run --rm --volume "$PWD:/src" --workdir /src rust:1-bookworm make book
          tar -C target -czf "release/sched-${GITHUB_REF_NAME#v}-book.tar.gz" book
      - name: Build the Python package
        run: pipx run build==1.6.1 --outdir release clients/python
      - name: Build the npm package
        run: cd clients/typescript && npm ci --ignore-scripts && npm pack --pack-destination ../../release
      - name: Create the release
        env:
          GH_TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          sed -i "s#^  repository: sched\$#  repository: $(echo "$IMAGE" | tr '[:upper:]' '[:lower:]')#" deploy/helm/values.yaml
          helm package deploy/helm --destination release
          cd release
          sha256sum * > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "$GITHUB_REF_NAME" --notes "See CHANGELOG.md." ./*
