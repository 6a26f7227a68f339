# A tag runs the gate, and then signs and uploads a release or a release candidate.
# A manual run is a dry run: it builds the same files and stops.
# docs/CONTRIBUTING.md lists the accounts and secrets.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+", "v[0-9]+.[0-9]+.[0-9]+-rc.[0-9]+"]
  workflow_dispatch:

permissions:
  contents: read

env:
  MAVEN_PUBLISHER: https://central.sonatype.com/api/v1/publisher
  PRERELEASE: ${{ contains(github.ref_name, '-rc.') }}

jobs:
  gate:
    uses: ./.github/workflows/check.yml

  # This job runs the build tools of four languages, so it gets no secrets.
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: golang:1.27-bookworm # as root on Debian, the targets install what they need
      options: --init --privileged # for Buildah
    env: # the checkout belongs to another user than root
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    outputs:
      artifact: ${{ steps.upload.outputs.artifact-id }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # the version counts the commits
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/deps runtimes >>"$GITHUB_PATH"
      - run: make release
      - id: upload
        uses: actions/upload-artifact@v4
        with: { name: build, path: bin/release }

  # Every upload depends on this job, so nothing is published unless the gate has passed on this commit.
  # The gate runs third-party code, and any job can replace an artifact under its name. So all downloads are by id.
  sign:
    if: github.event_name == 'push'
    needs: [gate, build]
    permissions:
      contents: read
      id-token: write
      attestations: write
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: release
    outputs:
      artifact: ${{ steps.upload.outputs.artifact-id }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with: { artifact-ids: "${{ needs.build.outputs.artifact }}", path: bin/release }
      - run: make release STEPS='sign checksums'
        env:
          RELEASE_GPG_KEY: ${{ secrets.RELEASE_GPG_KEY }}
      - uses: actions/attest-build-provenance@v3
        with: { subject-checksums: bin/release/checksums.txt }
      - id: upload
        uses: actions/upload-artifact@v4
        with: { name: release, path: bin/release }

  # Most registries accept a version only once. Each has its own job, so that a failed upload can be repeated alone.
  maven-central:
    needs: sign
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: release
    outputs:
      deployment: ${{ steps.upload.outputs.deployment }}
    steps:
      - uses: actions/download-artifact@v5
        with: { artifact-ids: "${{ needs.sign.outputs.artifact }}" }
      - id: upload
        shell: bash # with pipefail
        run: |
          curl --fail-with-body --header "Authorization: Bearer $TOKEN" --form "bundle=@concordat-maven-${GITHUB_REF_NAME#v}.zip" \
            "$MAVEN_PUBLISHER/upload?publishingType=AUTOMATIC" | tee deployment
          echo "deployment=$(cat deployment)" >>"$GITHUB_OUTPUT"
        env:
          TOKEN: ${{ secrets.MAVEN_CENTRAL_TOKEN }}

  # Maven Central has the strictest requirements, and checks them only after the upload. The other uploads wait for
  # the result, so that a rejected bundle does not use up the version number.
  maven-validation:
    needs: maven-central
    runs-on: ubuntu-latest
    timeout-minutes: 30
    environment: release
    steps:
      - run: |
          while sleep 10; do
            status=$(curl --fail --retry 3 --request POST --header "Authorization: Bearer $TOKEN" "$MAVEN_PUBLISHER/status?id=$DEPLOYMENT")
            echo "$status"
            case $(jq -r .deploymentState <<<"$status") in
              PUBLISHING | PUBLISHED) exit 0 ;;
              FAILED) exit 1 ;;
            esac
          done
        env:
          DEPLOYMENT: ${{ needs.maven-central.outputs.deployment }}
          TOKEN: ${{ secrets.MAVEN_CENTRAL_TOKEN }}

  pypi:
    needs: [sign, maven-validation]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: release
    permissions:
      id-token: write # trusted publishing
    steps:
      - uses: actions/download-artifact@v5
        with: { artifact-ids: "${{ needs.sign.outputs.artifact }}" }
      - run: mkdir dist && mv concordat_tx-* dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  npm:
    needs: [sign, maven-validation]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: release
    permissions:
      id-token: write # provenance
    steps:
      - uses: actions/download-artifact@v5
        with: { artifact-ids: "${{ needs.sign.outputs.artifact }}" }
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - run: |
          registry=$(npm config get registry)
          npm config set "${registry#https:}:_authToken" "$TOKEN"
          npm publish --provenance --access public --tag "$DIST_TAG" "./concordat-${GITHUB_REF_NAME#v}.tgz"
        env:
          DIST_TAG: ${{ env.PRERELEASE == 'true' && 'next' || 'latest' }}
          TOKEN: ${{ secrets.NPM_TOKEN }}

  image-and-chart:
    needs: [sign, maven-validation]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v5
        with: { artifact-ids: "${{ needs.sign.outputs.artifact }}" }
      - run: |
          version=${GITHUB_REF_NAME#v}
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          skopeo copy --all "oci-archive:concordat-image-$version.tar" "docker://ghcr.io/$GITHUB_REPOSITORY:$version"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm push "concordat-chart-$version.tgz" "oci://ghcr.io/$GITHUB_REPOSITORY_OWNER/charts"
        env:
          TOKEN: ${{ github.token }}

  github-release:
    needs: [sign, maven-validation]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with: { artifact-ids: "${{ needs.sign.outputs.artifact }}", path: bin/release }
      - run: |
          changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --prerelease="$PRERELEASE" --notes "See the [changelog]($changelog)." bin/release/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}

  # The site tells readers which version to install, so a candidate replaces it only until there is a stable release.
  site:
    if: ${{ !contains(github.ref_name, '-rc.') || startsWith(github.ref_name, 'v0.1.0-') }}
    needs: [sign, maven-validation]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: github-pages
    permissions:
      pages: write
      id-token: write
    steps:
      - uses: actions/download-artifact@v5
        with: { artifact-ids: "${{ needs.sign.outputs.artifact }}" }
      - run: tar -xzf concordat-site-*.tar.gz
      - uses: actions/upload-pages-artifact@v4
        with: { path: site }
      - uses: actions/deploy-pages@v4
