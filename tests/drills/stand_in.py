"""Usage: `stand_in.py NAME ARGUMENTS`. Asks the drill's process to act as the program NAME.

The drill opens this process's standard streams through /proc. See `Site` for the other side.
"""

import json
import os
import socket
import sys

if __name__ == "__main__":
    request = {"pid": os.getpid(), "command": sys.argv[1:], "environment": dict(os.environ)}
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.environ["DRILL_SOCKET"])
        connection.sendall(json.dumps(request).encode() + b"\n")
        sys.exit(int(connection.makefile().readline()))
