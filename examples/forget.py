"""Crypto-shredding: encrypt each person's data with its own key, and delete the key to erase it.

    .venv/bin/python examples/forget.py keys add ada "lives in Pisa"
    .venv/bin/python examples/forget.py keys read
    .venv/bin/python examples/forget.py keys forget ada

REPLOG_URL lists the nodes, separated by commas. The default is http://127.0.0.1:8000. `keys` is a
directory with one key per person. Store and back it up separately from the log.
"""

import os
import sys
from pathlib import Path
from uuid import uuid4

from cryptography.fernet import Fernet

from replog import Client


def add(client: Client, keys: Path, person: str, text: str) -> None:
    """Append encrypted text about a person, under a random pseudonym."""
    path = keys / person
    if not path.exists():
        path.write_text(f"{uuid4()} {Fernet.generate_key().decode()}")
    number, key = path.read_text().split()
    secret = Fernet(key).encrypt(text.encode()).decode()
    client.append({"person": number, "secret": secret}, topic="people")


def read(client: Client, keys: Path) -> None:
    """Print each entry, decrypted if its key still exists."""
    known = {path.read_text().split()[0]: path for path in keys.iterdir()}
    for entry in client.read(topic="people"):
        record = entry.json()
        path = known.get(record["person"])
        if path is None:
            print(f"{entry.id}\tforgotten")
        else:
            text = Fernet(path.read_text().split()[1]).decrypt(record["secret"]).decode()
            print(f"{entry.id}\t{path.name}\t{text}")


def main(folder: str, command: str, person: str = "", text: str = "") -> None:
    keys = Path(folder)
    keys.mkdir(mode=0o700, exist_ok=True)
    with Client(os.environ.get("REPLOG_URL", "http://127.0.0.1:8000").split(",")) as client:
        if command == "add":
            add(client, keys, person, text)
        elif command == "forget":
            (keys / person).unlink()  # the data is now unreadable in every copy of the log
        else:
            read(client, keys)


if __name__ == "__main__":
    main(*sys.argv[1:])
