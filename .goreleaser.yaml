# Run `make release`: .ci/release sets VERSION, and first fills bin/build with the changelog and the licenses.
version: 2
project_name: concordat
dist: bin/build/program

snapshot:
  version_template: "{{ .Env.VERSION }}"

builds:
  - id: concordat
    main: ./cmd/concordat
    targets: [linux_amd64, linux_arm64, darwin_arm64]
    # As in the Makefile, so that the tests' build cache is used.
    env: [CGO_ENABLED=0]
    # `concordat version` shows the commit, whatever GOFLAGS the machine has.
    flags: [-trimpath, -buildvcs=true]
    ldflags: ["-s -w -X github.com/concordat-tx/concordat/node.release=v{{ .Version }}"]

archives:
  - name_template: "concordat_{{ .Version }}_{{ .Os }}_{{ .Arch }}"
    wrap_in_directory: true
    files:
      - LICENSE
      - { src: bin/build/THIRD_PARTY_LICENSES, strip_parent: true }
      - { src: bin/build/CHANGELOG.md, strip_parent: true }
      - { src: deploy/systemd/*, dst: systemd, strip_parent: true }

nfpms:
  - formats: [deb]
    file_name_template: "concordat_{{ .Version }}_{{ .Arch }}"
    maintainer: The Concordat authors
    license: Apache-2.0
    section: database
    description: |-
      transaction coordinator for services and databases
      Concordat replicates each step of two-phase commit through a Raft log.
    dependencies: [passwd]
    contents:
      - { src: deploy/systemd/*, dst: /usr/lib/systemd/system/, file_info: { mode: 0644 } }
      - { src: deploy/systemd/concordat-agent-postgres@.service, dst: /usr/lib/systemd/system/concordat-agent-mysql@.service, file_info: { mode: 0644 } }
      - { src: deploy/systemd/concordat-agent-postgres@.service, dst: /usr/lib/systemd/system/concordat-agent-kv@.service, file_info: { mode: 0644 } }
      - { src: deploy/systemd/concordat-agent-postgres@.service, dst: /usr/lib/systemd/system/concordat-agent-http@.service, file_info: { mode: 0644 } }
      - { dst: /etc/concordat, type: dir, file_info: { mode: 0750 } }
      - { src: deploy/debian/databases.yaml, dst: /etc/concordat/databases.yaml, type: config, file_info: { mode: 0644 } }
      - { src: LICENSE, dst: /usr/share/doc/concordat/copyright, file_info: { mode: 0644 } }
      - { src: bin/build/THIRD_PARTY_LICENSES, dst: /usr/share/doc/concordat/THIRD_PARTY_LICENSES, file_info: { mode: 0644 } }
      - { src: bin/build/CHANGELOG.md, dst: /usr/share/doc/concordat/CHANGELOG.md, file_info: { mode: 0644 } }
    scripts:
      postinstall: deploy/debian/postinst
      preremove: deploy/debian/prerm
      postremove: deploy/debian/postrm

checksum:
  disable: true # .ci/release writes one list for all files
