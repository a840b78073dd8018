"""Where `replog up` runs a cluster by default, and so where the other commands look for one."""

DEFAULT_URL = "http://127.0.0.1:8000"
DEFAULT_DATA_DIR = "replog-data"
DEFAULT_PORT = 8000
DEFAULT_SECONDARIES = 2
