# This is apart from ci.yml, because GitHub disables a scheduled workflow in an idle repository.
name: Daily

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-daily:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests expect Debian 12 and root. They create namespaces and mounts, and need a Docker
    # engine whose ports and files are those of this container.
    container:
      image: mambaorg/micromamba:debian12
      options: --user root --privileged --init
      volumes: [/var/lib/docker]
    steps:
      - name: Install git and Docker
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends git docker.io docker-compose
          git config --system --add safe.directory "*"
          nohup dockerd >/tmp/dockerd.log 2>&1 &
          timeout 60 sh -c 'until docker info >/dev/null 2>&1; do sleep 1; done'
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The tests of upgrades run earlier releases.
      - run: bash .ci/daily
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: reports
          path: build/reports
