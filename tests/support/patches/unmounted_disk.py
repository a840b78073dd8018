"""The mount tables are the files `fstab` and `mounts` in the directory `MOUNT_TABLES`."""

import os
from pathlib import Path

from replog.storage import mounts

mounts.FSTAB = Path(os.environ["MOUNT_TABLES"], "fstab")
mounts.CURRENT_MOUNTS = Path(os.environ["MOUNT_TABLES"], "mounts")
