# Pushing a tag such as v1.0.0 builds the release files and, once all parts of CI have passed, attaches them to a draft,
# which you then publish by hand.
#
# To pick up Debian's fixes later, run this workflow on the same tag with a higher build number. The files are then only
# kept as the run's artifact, for you to put in place of the published ones.
#
# Publishing the draft pushes the images, as ghcr.io/OWNER/REPOSITORY-agent:1.0.0 and so on. Running the workflow by hand
# on that tag replaces them.
name: Release

on:
  push:
    tags: ["v*"]
  release:
    types: [published]
  workflow_dispatch:
    inputs:
      number:
        description: Build number
        required: true

permissions:
  contents: read

jobs:
  test:
    if: github.event_name == 'push'
    uses: ./.github/workflows/parts.yml
    with:
      group: all

  build:
    if: github.event_name != 'release'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the default build number counts commits
          persist-credentials: false
      - name: Check that the tag, the version and the changelog agree
        if: github.ref_type == 'tag'
        run: |
          grep -Fx "VERSION = \"${GITHUB_REF_NAME#v}\"" wesher/version.py
          grep -Fx "## ${GITHUB_REF_NAME#v}" CHANGELOG.md
      - run: .ci/in-debian dist/build.sh ${NUMBER:+--number "$NUMBER"}
        env:
          NUMBER: ${{ inputs.number }}
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: dist/out
          if-no-files-found: error

  draft:
    if: github.event_name == 'push'
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check --strict SHA256SUMS
          options=(--draft --verify-tag --title "wesher ${GITHUB_REF_NAME#v}")
          notes="See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
          notes+=" The images are ghcr.io/${GH_REPO,,}-{agent,helper,wireguard-go}:${GITHUB_REF_NAME#v}."
          options+=(--notes "$notes")
          if [[ $GITHUB_REF_NAME == *rc* ]]; then options+=(--prerelease); fi
          gh release create "$GITHUB_REF_NAME" "${options[@]}" ./*

  images:
    if: github.event_name != 'push' && github.ref_type == 'tag'
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build and push the images for ${{ matrix.architecture }}
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for target in agent helper wireguard-go; do
            image=ghcr.io/${GITHUB_REPOSITORY,,}-$target:${GITHUB_REF_NAME#v}-${{ matrix.architecture }}
            docker build --file dist/container/Containerfile --target "$target" --tag "$image" \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
            docker push "$image"
          done

  tags:
    needs: images
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      packages: write
    steps:
      - name: Give each image one tag for both architectures
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for target in agent helper wireguard-go; do
            image=ghcr.io/${GITHUB_REPOSITORY,,}-$target:${GITHUB_REF_NAME#v}
            docker buildx imagetools create --tag "$image" "$image"-{amd64,arm64}
          done
