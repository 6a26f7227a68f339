# Minor and patch updates come as one pull request for each ecosystem.
version: 2
updates:
  # The modules in sdk/go are left out: they require the oldest versions that work, so that they force no upgrade on users.
  - package-ecosystem: gomod
    directories: [/, /test/*, /test/support/workload, /docs/examples/*]
    schedule: { interval: monthly }
    groups:
      gomod:
        update-types: [minor, patch]
        exclude-patterns: [github.com/hashicorp/raft*] # review each update against cluster/RAFT.md

  - package-ecosystem: maven
    directories: [/sdk/java, /test/sdk/apps/java, /test/sdk/apps/kotlin]
    schedule: { interval: monthly }
    groups:
      maven: { update-types: [minor, patch] }

  - package-ecosystem: npm
    directories: [/sdk/typescript, /docs/site]
    schedule: { interval: monthly }
    groups:
      npm: { update-types: [minor, patch] }
    ignore:
      - dependency-name: "@types/node" # follows .ci/runtimes
        update-types: ["version-update:semver-major"]

  - package-ecosystem: uv
    directories: [/sdk/python]
    schedule: { interval: monthly }
    groups:
      uv: { update-types: [minor, patch] }

  - package-ecosystem: pip
    directories: [/docs/site]
    schedule: { interval: monthly }
    groups:
      pip: { update-types: [minor, patch] }

  - package-ecosystem: docker
    directories: [/deploy/docker]
    schedule: { interval: monthly }
    groups:
      docker: { update-types: [minor, patch] }

  - package-ecosystem: github-actions
    directories: [/]
    schedule: { interval: monthly }
    groups:
      github-actions: { update-types: [minor, patch] }
