# Overrides for the tests. All clusters share one image. The build uses the host's network,
# because the package index may be reachable only from there.
x-node: &node
  image: ${TEST_IMAGE}
  build: {network: host}

services:
  master: *node
  secondary-1: *node
  secondary-2: *node
