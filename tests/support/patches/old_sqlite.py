"""Makes SQLite report a version from 2013."""

from __future__ import annotations

import sqlite3

sqlite3.sqlite_version, sqlite3.sqlite_version_info = "3.7.17", (3, 7, 17)
