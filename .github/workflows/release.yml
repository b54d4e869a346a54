# Builds, signs and publishes a release when a tag such as v1.2.3 is pushed; CONTRIBUTING.md tells how to make one.
name: release
on:
  push:
    tags: ["v*"]
permissions: {}
env:
  GH_TOKEN: ${{ github.token }}
  GH_REPO: ${{ github.repository }}
  TAG: ${{ github.ref_name }}

jobs:
  draft:
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    outputs:
      base: ${{ steps.base.outputs.base }}
    steps:
      - run: gh release create "$TAG" --draft --verify-tag --title "Quartermaster ${TAG#v}" --notes "See CHANGELOG.md."
      - name: Pin the image that the container image is built on
        id: base
        run: echo "base=debian@$(docker buildx imagetools inspect debian:bookworm-slim --format '{{.Manifest.Digest}}')" >> "$GITHUB_OUTPUT"

  build:
    needs: draft
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    permissions:
      attestations: write
      contents: write
      id-token: write
      packages: write
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
      - name: Check that the tag is the version of the programs
        run: grep --line-regexp "version = \"${TAG#v}\"" Cargo.toml
      - name: Let the chart use the released image
        run: |
          sed -i "s|repository: quartermaster|repository: ghcr.io/${GH_REPO,,}|" packaging/helm/quartermaster/values.yaml
      - name: Install Python
        run: |
          pipx run uv venv --quiet --seed --python 3.15 "$RUNNER_TEMP/python"
          echo "$RUNNER_TEMP/python/bin" >> "$GITHUB_PATH"
      - run: make package
      - name: Try the packaged programs with the accounts that need root
        run: sudo tools/try-accounts target/package/bin
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-path: target/packages/*
      - name: Upload the packages, and what both architectures share only once
        run: |
          shopt -s extglob
          gh release upload "$TAG" --clobber target/packages/!(*.cdx.json|*.tgz)
          [ "$(dpkg --print-architecture)" != amd64 ] || gh release upload "$TAG" --clobber target/packages/@(*.cdx.json|*.tgz)
      - name: Build and push the container image of this architecture
        env:
          BASE: ${{ needs.draft.outputs.base }}
        run: |
          image=ghcr.io/${GH_REPO,,}:${TAG#v}-$(dpkg --print-architecture)
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          docker build --build-arg BASE="$BASE" -f packaging/docker/Dockerfile -t "$image" target/packages
          docker push "$image"

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      attestations: write
      contents: write
      id-token: write
      packages: write
    steps:
      - name: Join the container images of all architectures
        id: image
        run: |
          name=ghcr.io/${GH_REPO,,}
          image=$name:${TAG#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          {
            echo "name=$name"
            echo "digest=$(docker buildx imagetools inspect "$image" --format '{{.Manifest.Digest}}')"
          } >> "$GITHUB_OUTPUT"
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
      - name: Add the checksums and publish
        run: |
          gh release download "$TAG" --dir packages
          (cd packages && sha256sum -- * > ../SHA256SUMS)
          gh release upload "$TAG" SHA256SUMS
          gh release edit "$TAG" --draft=false
