# Builds and tests every package. A pushed version tag also publishes them; a run started by hand never does.
# The logic is in packaging/, so that it also runs locally. See docs/internals/releasing.md.
name: release
on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: release-${{ github.event_name }}-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.check.outputs.version }}
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - name: Check that the manifests and the tag agree
        id: check
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
        run: |
          version=$(packaging/version ${TAG:+"$TAG"})
          echo "version=$version" >>"$GITHUB_OUTPUT"

  # The container fixes the Rust version, and the glibc version that the binary requires.
  native:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    container: rust:1.100-bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      # The checkout belongs to another user than the one in the container.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: packaging/build archive deb wheel sbom
      # Both architectures build the pure wheel and the source distributions, and a release needs them only once.
      - if: runner.arch != 'X64'
        run: rm target/packages/multibeam{,_native}-"$(packaging/version)".tar.gz target/packages/*-none-any.whl
      - uses: actions/upload-artifact@v7
        with:
          name: packages-native-${{ runner.arch }}
          path: target/packages

  # The compiled extra of the Python SDK, for both architectures in one file. The server itself runs only on Linux.
  wheel-macos:
    needs: version
    runs-on: macos-14
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/setup-python@v7
        with: { python-version: "3.11" }
      - run: rustup default 1.100 && rustup target add x86_64-apple-darwin aarch64-apple-darwin
      - run: pip install --constraint packaging/requirements.txt maturin
      - run: >-
          maturin build --locked --release --target universal2-apple-darwin
          --manifest-path clients/python/native/Cargo.toml --out target/packages
      - run: pip install ./clients/python target/packages/*.whl && python -I -c 'import multibeam, multibeam_native'
      - uses: actions/upload-artifact@v7
        with:
          name: packages-wheel-macos
          path: target/packages

  image:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - run: packaging/build image
      - uses: actions/upload-artifact@v7
        with:
          name: packages-image-${{ runner.arch }}
          path: target/packages

  portable:
    needs: version
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - run: packaging/build npm crates
      - uses: actions/upload-artifact@v7
        with:
          name: packages-portable
          path: target/packages

  test:
    needs: [native, wheel-macos, image, portable]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - uses: actions/download-artifact@v8
        with: { pattern: packages-*, merge-multiple: true, path: target/packages }
      - run: packaging/test archive image npm wheel
      - run: sudo packaging/test deb

  # The artifact `release` has every file of the release. A dry run ends here.
  collect:
    needs: test
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/download-artifact@v8
        with: { pattern: packages-*, merge-multiple: true, path: target/packages }
      - run: packaging/build checksums
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/packages

  # Each registry has a job of its own, so that a failed upload can be repeated without the others.
  publish-crates:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: collect
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    environment: release
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Cargo cannot upload a finished archive, so it packs the same commit again. The job `portable` has compiled it.
      - run: cargo publish --workspace --locked --no-verify
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}

  publish-npm:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: collect
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write # for the provenance statement
    steps:
      - uses: actions/download-artifact@v8
        with: { name: release }
      - uses: actions/setup-node@v7
        with: { node-version: 26, registry-url: "https://registry.npmjs.org" }
      - run: npm publish --provenance --access public ./multibeam-*.tgz
        env:
          NODE_AUTH_TOKEN: ${{ secrets.NPM_TOKEN }}

  publish-python:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [version, collect]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write # for trusted publishing
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/download-artifact@v8
        with: { name: release }
      - run: mkdir dist && mv ./*.whl multibeam{,_native}-"$VERSION".tar.gz dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with: { skip-existing: true }

  publish-image:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [version, collect]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      packages: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/download-artifact@v8
        with: { name: release }
      - uses: docker/login-action@v4
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Push both images, and join them under one tag
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          for machine in x86_64 aarch64; do
            docker load --input "multibeam-$VERSION-image-$machine.tar"
            docker tag "localhost/multibeam:$VERSION-$machine" "$image:$VERSION-$machine"
            docker push "$image:$VERSION-$machine"
          done
          docker buildx imagetools create --tag "$image:$VERSION" --tag "$image:latest" "$image:$VERSION"-{x86_64,aarch64}

  # The release page comes last, so that it never announces a package that a registry does not have.
  publish-release:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [version, publish-crates, publish-npm, publish-python, publish-image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/download-artifact@v8
        with: { name: release, path: target/packages }
      - run: |
          awk -v version="$VERSION" '/^## / { inside = ($2 == version); next } inside' CHANGELOG.md >notes.txt
          gh release create "v$VERSION" --verify-tag --title "Multibeam $VERSION" --notes-file notes.txt target/packages/*
