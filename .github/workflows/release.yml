# A tag such as v1.2.3 publishes the wheels, the client, the container image and the Debian packages of this version.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: publish-${{ github.ref }}
  cancel-in-progress: false

jobs:
  test:
    uses: ./.github/workflows/test.yml

  # Everything that publishes depends on this job, and so on the tests.
  wheels:
    needs: test
    uses: ./.github/workflows/wheels.yml

  sbom:
    name: bill of materials
    needs: wheels
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/setup-python@v7
        with:
          python-version: "3.13"
      - uses: actions/download-artifact@v8
        with:
          name: wheels-manylinux-x86_64
          path: dist
      # What `pip install liftbridge` brings, with versions and licences. nkeys is pure Python, and has no wheel.
      - run: |
          python -m venv installed
          installed/bin/pip install --only-binary :all: --no-binary nkeys dist/liftbridge-*-cp313-*.whl
          installed/bin/pip uninstall --yes pip
          pipx run cyclonedx-bom==7.5.0 environment --output-reproducible --output-file liftbridge.cdx.json installed
      - uses: actions/upload-artifact@v7
        with:
          name: sbom
          path: liftbridge.cdx.json
          if-no-files-found: error

  # PyPI trusts this workflow and this environment (CONTRIBUTING.md), so there is no token.
  pypi:
    name: publish to PyPI
    needs: [wheels, sbom]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      contents: read
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: "{wheels-*,sdist,client}"
          path: dist
          merge-multiple: true
      - uses: actions/download-artifact@v8
        with:
          name: sbom
      - uses: actions/attest-build-provenance@v4
        with:
          subject-path: dist/*
      - uses: actions/attest-sbom@v4
        with:
          subject-path: dist/liftbridge-*
          sbom-path: liftbridge.cdx.json
      # It adds the attestations of PyPI itself (PEP 740).
      - uses: pypa/gh-action-pypi-publish@v1.14.2

  image:
    name: image for ${{ matrix.arch }}
    needs: wheels
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    strategy:
      matrix:
        include:
          - {os: ubuntu-24.04, arch: amd64}
          - {os: ubuntu-24.04-arm, arch: arm64}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
        env:
          TOKEN: ${{ github.token }}
      - run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$ARCH"
          docker buildx create --use
          docker buildx build --file deploy/container/Dockerfile --provenance mode=max --sbom true \
            --tag "$image" --push .
        env:
          ARCH: ${{ matrix.arch }}

  images:
    name: image for all
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: read
      packages: write
      id-token: write
      attestations: write
    steps:
      - run: echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
        env:
          TOKEN: ${{ github.token }}
      - id: join
        run: |
          name="ghcr.io/${GITHUB_REPOSITORY,,}"
          version="${GITHUB_REF_NAME#v}"
          docker buildx imagetools create --tag "$name:$version" --tag "$name:latest" \
            "$name:$version-amd64" "$name:$version-arm64"
          digest=$(docker buildx imagetools inspect "$name:$version" --format '{{json .Manifest.Digest}}' | tr -d '"')
          echo "name=$name" >> "$GITHUB_OUTPUT"
          echo "digest=$digest" >> "$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@v4
        with:
          subject-name: ${{ steps.join.outputs.name }}
          subject-digest: ${{ steps.join.outputs.digest }}
          push-to-registry: true

  # One for each release of Debian and Ubuntu, as each has a Python of its own.
  deb:
    name: ${{ matrix.release }} ${{ matrix.arch }}
    needs: wheels
    runs-on: ${{ matrix.arch == 'arm64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
    container: ${{ matrix.release }}
    timeout-minutes: 30
    permissions:
      contents: read
      id-token: write
      attestations: write
    strategy:
      matrix:
        release: ["debian:12", "debian:13", "ubuntu:24.04"]
        arch: [amd64, arm64]
    steps:
      - run: |
          apt-get update
          DEBIAN_FRONTEND=noninteractive apt-get install --yes debhelper python3-venv python3-dev gcc git
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: deploy/deb/build
      - uses: actions/attest-build-provenance@v4
        with:
          subject-path: dist/*.deb
      - id: artifact
        run: |
          echo "name=deb-${RELEASE/:/-}-$ARCH" >> "$GITHUB_OUTPUT"
        shell: bash
        env:
          RELEASE: ${{ matrix.release }}
          ARCH: ${{ matrix.arch }}
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ steps.artifact.outputs.name }}
          path: dist/*.deb
          if-no-files-found: error
