"""Fixtures that read a file's content as the import does, without a node."""

import pytest

from replog.tools.importer.entries import EntryReader
from replog.tools.importer.options import FileFormat, ImportOptions
from replog.tools.importer.source import Source


@pytest.fixture
def open_reader(tmp_path):
    def open_reader(content, name="events", limit=2**20, format=None, **options):
        path = tmp_path / name
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        options = ImportOptions(format=format and FileFormat(format), **options)
        return EntryReader(Source(str(path), options.encoding), options, limit)

    return open_reader


@pytest.fixture
def read(open_reader):
    def read(*arguments, **options):
        reader = open_reader(*arguments, **options)
        return [message.decode() for _, entries in reader for message in entries.messages]

    return read


@pytest.fixture
def warnings_of(open_reader):
    def warnings_of(*arguments, **options):
        list(reader := open_reader(*arguments, **options))
        return [text.removeprefix(f"{reader.source.name}: ") for text in reader.source.warnings]

    return warnings_of
