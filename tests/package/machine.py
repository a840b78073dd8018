"""A disposable copy of this machine, on which the real apt and dpkg install the package.

The copy is an overlay of the root directory, with its own processes and network. Changes stay in
memory. `fake_systemctl.py` replaces systemd. This needs root on Debian or Ubuntu.
The Python that runs the tests is at `PYTHON_PREFIX`, and the machine has no `python3.15` command.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.waiting import DEADLINE_S

PYTHON_PREFIX = "/opt/python-of-tests"
SETUP_SCRIPT = """
read pid rest </proc/self/stat
ip link set lo up
mount -t tmpfs layer layer
mkdir layer/upper layer/work
mount -t overlay overlay -o lowerdir=/,upperdir=layer/upper,workdir=layer/work root
mount -t proc proc root/proc
mount --rbind /dev root/dev
for name in root run tmp etc/systemd/system; do mount -t tmpfs -o mode=755 empty root/$name; done
chmod 1777 root/tmp
mkdir -p root/run/systemd/system root/run/fake
mkdir -m 755 "root$2"
mount --bind -o ro "$1" "root$2"
rm -f root/usr/local/bin/python3.15 root/usr/bin/python3.15
rm -f root/etc/hosts root/usr/sbin/policy-rc.d root/usr/local/bin/replog root/usr/bin/systemctl
{ echo "#!/usr/bin/python3 -IS"; cat fake_systemctl.py; } >root/usr/bin/systemctl
chmod 755 root/usr/bin/systemctl
echo '127.0.0.1 localhost a.example' >root/etc/hosts
exec chroot root sh -c "echo $pid; exec sleep infinity"
"""
ENVIRONMENT = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"}


class Machine:
    def __init__(self, pid: int) -> None:
        self._pid = pid

    def path(self, absolute: str) -> Path:
        """Return where the test finds a file of the machine."""
        return Path(f"/proc/{self._pid}/root{absolute}")

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script in /root with a strict umask. Its `stdout` has both outputs."""
        enter = ["nsenter", f"--target={self._pid}", "--mount", "--net", "--pid", "--root", "--wd"]
        return subprocess.run(
            [*enter, "sh", "-ec", f"umask 077; cd /root\n{script}"],
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=10 * DEADLINE_S,
        )

    def run(self, script: str) -> str:
        done = self.attempt(script)
        assert done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout


@contextmanager
def disposable_machine(directory: Path) -> Iterator[Machine]:
    (directory / "layer").mkdir()
    (directory / "root").mkdir()
    shutil.copy(Path(__file__).with_name("fake_systemctl.py"), directory)
    unshare = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child"]
    command = [*unshare, "sh", "-ec", SETUP_SCRIPT, "setup", sys.base_prefix, PYTHON_PREFIX]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, text=True) as init:
        try:
            yield Machine(int(init.stdout.readline()))
        finally:
            init.kill()  # This also kills every process on the machine.
