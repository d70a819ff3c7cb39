# Pushing a tag such as v0.1.0 publishes the image to ghcr.io, and drafts a release with the static
# binaries and the Helm chart.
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
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build the image
        run: docker build -t helenus .
      - name: Check the version and run a query
        run: |
          test "$(docker run --rm helenus --version)" = "helenus ${GITHUB_REF_NAME#v}"
          docker run -d --name node helenus
          timeout 60 sh -c 'until docker exec node helenus ready; do sleep 1; done'
          docker exec node cqlsh -e 'DESCRIBE CLUSTER'
      - name: Package the image's binary
        run: |
          name=helenus-${GITHUB_REF_NAME#v}-linux-$ARCH
          mkdir -p "$name" dist
          docker cp node:/usr/local/bin/helenus "$name/"
          cp LICENSE README.md config/helenus.toml config/helenus.service "$name/"
          tar -czf "dist/$name.tar.gz" "$name"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: dist/
      - name: Push the image
        env:
          TOKEN: ${{ github.token }}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$ARCH
          docker login ghcr.io -u "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          docker tag helenus "$image"
          docker push "$image"

  publish:
    needs: build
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
          version=${GITHUB_REF_NAME#v}
          helm package config/helm/helenus --version "$version" --app-version "$version" -d dist
          (cd dist && sha256sum helenus-* > SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes "See CHANGELOG.md."
