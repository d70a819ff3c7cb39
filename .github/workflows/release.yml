# Pushing a tag such as v1.2.3 publishes the image to ghcr.io, and drafts a release with the files
# of `cargo xtask dist` and a binary for macOS. Windows has only the Rust driver, which is a crate.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    env:
      ARCH: ${{ matrix.arch }}
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component llvm-tools
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: azure/setup-helm@v4
      - run: tests/harness/install-packages --release
      - name: Build and test the artifacts
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo xtask dist
      - name: Check the version
        run: test "$(target/pgo/helenus --version)" = "helenus ${GITHUB_REF_NAME#v}"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: target/artifacts/helenus*
      - name: Push the image
        env:
          TOKEN: ${{ github.token }}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$ARCH
          docker login ghcr.io -u "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          docker tag "helenus:${GITHUB_REF_NAME#v}" "$image"
          docker push "$image"

  # The other artifacts are for Linux, so macOS gets only the binary, without profile guidance.
  macos:
    runs-on: macos-15
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo build --locked --profile dist --features parquet
      - name: Check the version, and run a statement
        run: |
          test "$(target/dist/helenus --version)" = "helenus ${GITHUB_REF_NAME#v}"
          target/dist/helenus shell --embedded "$RUNNER_TEMP/data" -e 'CREATE KEYSPACE smoke'
      - name: Make the archive
        run: |
          name=helenus-${GITHUB_REF_NAME#v}-macos-arm64
          mkdir "$name"
          cp target/dist/helenus LICENSE CHANGELOG.md config/helenus.toml "$name"
          cp "$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html" "$name"
          xtask/licenses > "$name/THIRD-PARTY-LICENSES.txt"
          tar -czf "$name.tar.gz" "$name"
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: helenus-*-macos-arm64.tar.gz

  publish:
    needs: [build, macos]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - name: Publish the multi-platform image
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io -u "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          docker buildx imagetools create -t "$image" "$image-amd64" "$image-arm64"
      - name: Draft the release
        run: |
          (cd dist && sha256sum helenus* > SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes "See CHANGELOG.md."
