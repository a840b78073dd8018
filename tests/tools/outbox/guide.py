"""Finds the code in the pages on the outbox, and provides empty databases for it."""

import re
import uuid

import psycopg

from tests.project.source import ROOT

GUIDE = (ROOT / "docs" / "guides" / "outbox.md").read_text()
RECIPES = (ROOT / "docs" / "guides" / "outbox-recipes.md").read_text()
SHOP_README = (ROOT / "examples" / "shop" / "README.md").read_text()


def block_with(text):
    """Return the only code block that contains `text`."""
    blocks = re.findall(r"(?s)```\w+\n(.*?)```", GUIDE + RECIPES + SHOP_README)
    [block] = [code for code in blocks if text in code]
    return block


def create_database(server_url):
    """Return the URL of a new PostgreSQL database, because the guide's tables have fixed names."""
    name = f"guide_{uuid.uuid4().hex}"
    with psycopg.connect(server_url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return f"{server_url.rpartition('/')[0]}/{name}"
