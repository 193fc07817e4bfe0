# Builds what a release publishes, from its tag: wheels, a source package, images, the chart, checksums and
# lists of all parts (SBOM). Started by hand, it builds everything and publishes nothing.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  packages:
    strategy:
      matrix:
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - name: The tag names the version that the packages have
        if: github.event_name == 'push'
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: make dist
      - run: cargo install --locked cargo-cyclonedx@0.5.7
      - run: cargo cyclonedx --format json --override-filename sbom
      - run: cp python/sbom.json "build/dist/tierkeep-$(uname -m).cdx.json"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: build/dist/

  images:
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, platform: amd64}
          - {runner: ubuntu-24.04-arm, platform: arm64}
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    env:
      # A branch's name may have characters that a tag of an image may not.
      TAG: ${{ github.event_name == 'push' && github.ref_name || 'trial' }}
    steps:
      - uses: actions/checkout@v4
      - run: make images ENGINE=docker TAG="${TAG#v}-${{ matrix.platform }}" REGISTRY="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/"
      - if: github.event_name == 'push'
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker push "ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/tierkeep-agent:${TAG#v}-${{ matrix.platform }}"

  publish:
    needs: [packages, images]
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ secrets.GITHUB_TOKEN }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: packages
          merge-multiple: true
      - name: One name for the images of both platforms, and the chart beside them
        run: |
          version="${GITHUB_REF_NAME#v}" registry="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker buildx imagetools create --tag "$registry/tierkeep-agent:$version" \
            "$registry/tierkeep-agent:$version-amd64" "$registry/tierkeep-agent:$version-arm64"
          sed -i "s|repository: tierkeep-agent|repository: $registry/tierkeep-agent|" charts/tierkeep/values.yaml
          helm package charts/tierkeep --version "$version" --app-version "$version" --destination packages
          helm push "packages/tierkeep-$version.tgz" "oci://$registry/charts"
      - name: The release, with checksums of all its files
        run: |
          cd packages
          sha256sum -- * >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "$GITHUB_REF_NAME" \
            --notes "See CHANGELOG.md." -- *
