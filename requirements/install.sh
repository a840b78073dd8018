#!/bin/sh
# Installs this checkout for all users of a server, as /usr/local/bin/replog. Run it as root.
set -eu
cd "$(dirname "$0")/.."

sh requirements/setup.sh .venv
# The services run as the user replog, who must be able to read the code whatever root's umask is.
chmod a+rx .
chmod -R a+rX .venv requirements src
ln -sf "$PWD/.venv/bin/replog" /usr/local/bin/replog
echo "installed /usr/local/bin/replog"
