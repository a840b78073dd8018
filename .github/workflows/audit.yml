# This is apart from ci.yml, because GitHub disables a scheduled workflow in an idle repository.
name: Audit

on:
  schedule:
    - cron: "17 6 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
      - run: sh requirements/audit.sh
        env:
          REPLOG_REQUIRE_AUDIT: "1"
