# Publishes a release from its tag (docs/contributing/releasing.md). Nothing is published until everything is built and
# checked. Started by hand, it publishes nothing.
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
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - name: Compare the tag with Cargo.toml and the changelog
        if: github.event_name == 'push'
        run: |
          cargo=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          heading=$(grep --max-count 1 '^## ' CHANGELOG.md)
          if [ "$GITHUB_REF_NAME" != "v$cargo" ] || [ "$heading" != "## $cargo" ]; then
            echo "::error::The tag ($GITHUB_REF_NAME), Cargo.toml ($cargo) and the changelog ($heading) must name one version."
            exit 1
          fi

  test:
    needs: version
    uses: ./.github/workflows/test.yml

  audit:
    needs: version
    uses: ./.github/workflows/audit.yml

  packages:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Add this repository's addresses to the metadata
        run: |
          cat >>python/pyproject.toml <<END

          [project.urls]
          Documentation = "https://${GITHUB_REPOSITORY_OWNER,,}.github.io/${GITHUB_REPOSITORY#*/}/"
          Source = "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
          Changelog = "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA/CHANGELOG.md"
          END
      - run: make dist
      - name: Keep only one runner's source archive
        if: runner.arch != 'X64'
        run: rm build/dist/*.tar.gz
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ runner.arch }}
          path: build/dist/
          if-no-files-found: error

  run-wheels:
    needs: packages
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        python: ["3.10", "3.14t"] # One for each wheel.
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/download-artifact@v8
        with:
          name: packages-${{ runner.arch }}
          path: dist
      - run: python -m pip install --upgrade pip numpy
      - run: python -m pip install torch --index-url https://download.pytorch.org/whl/cpu
      - name: Run, kill and resume the README's script
        run: python scripts/check_install.py --no-index --find-links dist --only-binary tierkeep tierkeep

  images:
    needs: version
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, platform: amd64}
          - {runner: ubuntu-24.04-arm, platform: arm64}
    runs-on: ${{ matrix.runner }}
    env:
      PLATFORM: ${{ matrix.platform }}
    steps:
      - uses: actions/checkout@v6
      - run: make images ENGINE=docker TAG="$PLATFORM"
      - run: docker run --rm "tierkeep-agent:$PLATFORM" --version
      - run: docker save --output "$PLATFORM.tar" "tierkeep-agent:$PLATFORM"
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ matrix.platform }}
          path: ${{ matrix.platform }}.tar

  chart:
    needs: version
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - name: Package the chart with the image's address
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/tierkeep-agent"
          sed -i "s|repository: tierkeep-agent|repository: $image|" charts/tierkeep/values.yaml
          helm package charts/tierkeep --destination build/chart
          helm template tierkeep build/chart/*.tgz | grep --fixed-strings "$image:"
      - uses: actions/upload-artifact@v7
        with:
          name: chart
          path: build/chart/

  docs:
    needs: version
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - run: make docs
      - uses: actions/upload-pages-artifact@v5
        with:
          path: build/site

  # Before PyPI, because an image can be replaced and a file on PyPI cannot.
  publish-image-and-chart:
    needs: [test, audit, run-wheels, images, chart, docs]
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: "{image-*,chart}"
          merge-multiple: true
      - env:
          TOKEN: ${{ github.token }}
        run: |
          version="${GITHUB_REF_NAME#v}" registry="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}"
          image="$registry/tierkeep-agent:$version"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for platform in amd64 arm64; do
            docker load --input "$platform.tar"
            docker tag "tierkeep-agent:$platform" "$image-$platform"
            docker push "$image-$platform"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          helm push "tierkeep-$version.tgz" "oci://$registry/charts"

  publish-packages:
    needs: publish-image-and-chart
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@release/v1

  publish-docs:
    needs: publish-packages
    runs-on: ubuntu-24.04
    environment: github-pages
    permissions:
      id-token: write
      pages: write
    steps:
      - uses: actions/deploy-pages@v5

  publish-release:
    needs: publish-packages
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: "{packages-*,chart}"
          merge-multiple: true
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          sha256sum tierkeep-* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --title "$GITHUB_REF_NAME" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)." \
            tierkeep-* SHA256SUMS
