"""Decides which files to import, so that no record is appended twice by accident.

A file is identified by its content and its options. Its path only reveals that it has changed.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import IO, Final

from replog.tools.importer.csv_records import WrongGuessError
from replog.tools.importer.entries import EntryBatch, EntryReader
from replog.tools.importer.options import ImportOptions, is_same_import, topic_of
from replog.tools.importer.overlaps import NewFile
from replog.tools.importer.record_hashes import HashedFile, SharedRecords, find_shared
from replog.tools.importer.release_1 import index_by_end
from replog.tools.importer.source import InputError, Source
from replog.tools.importer.state import FileStatus, KnownFile

_ONLY_NEW_ADVICE: Final = (
    "Add --only-new to import only the records that are new in their topic, or --accept-changes to "
    "append all of them"
)

_Consumer = Callable[[EntryReader, Iterable[EntryBatch]], None]


class OverlapPolicy(Enum):
    """What to do with a file of which the log may have some records."""

    REFUSE = auto()
    ONLY_NEW = auto()
    IMPORT_ALL = auto()


class ImportPlan:
    """Compares the files of a command with earlier imports. Its methods raise `InputError`.

    Args:
        report: prints a note for the user.

    Attributes:
        already_imported: the number of records that need no import.
    """

    def __init__(
        self, options: ImportOptions, policy: OverlapPolicy, report: Callable[[str], None]
    ) -> None:
        self._options = options
        self._arguments = options.as_arguments()
        self._spelling = options.spelling_arguments()
        self._policy = policy
        self._report = report
        self._known: list[KnownFile] = []
        self._maybe_lost: list[KnownFile] = []
        self._hashes: dict[str, HashedFile] = {}
        self._changed: dict[Source, KnownFile] = {}
        """The last import of a source's path or content."""
        self.already_imported = 0

    def add_state(
        self,
        files: Iterable[KnownFile],
        hashes: Mapping[str, HashedFile],
        is_kept: Callable[[KnownFile], bool],
    ) -> None:
        """Consider the imports of a state, which may be older than a recovery of the log.

        Args:
            is_kept: whether the log still has all entries that it confirmed for a file.
        """
        self._hashes.update(hashes)
        for file in files:
            (self._known if is_kept(file) else self._maybe_lost).append(file)

    def select_new(self, sources: Sequence[Source]) -> list[Source]:
        """Return the sources that are neither imported nor staged."""
        self._require_unfinished_files(sources)
        related = _index(self._known)
        uncertain = _index(self._maybe_lost)
        names: dict[str, str] = {}
        new = []
        for source in sources:
            if source.sha256 in names:
                text = f"{source.name} has the same content as {names[source.sha256]}"
                self._report(f"{text}, which is imported only once")
                continue
            names[source.sha256] = source.name
            same = next(filter(self._is_usable, related[source.sha256]), None)
            if same is not None:
                self.already_imported += same.skipped
                self.already_imported += same.count if same.status is FileStatus.IMPORTED else 0
                if same.path != source.path:
                    self._report(f"{source.name} repeats {same.name}, so it is not added again")
                continue
            if earlier := related[source.sha256] or related[source.path]:
                self._changed[source] = earlier[-1]
                if earlier[-1].status is FileStatus.ABANDONED:
                    self._require_consent(
                        source,
                        "an import of this file was abandoned, and may have stored some of its "
                        "records",
                    )
            if uncertain[source.sha256] or (uncertain[source.path] and not related[source.path]):
                self._require_consent(
                    source,
                    "the log was restored or has lost entries since an import of this file, and "
                    "may hold all, some or none of its records",
                )
            new.append(source)
        return new

    def read(
        self,
        sources: Iterable[Source],
        message_bytes_max: int,
        spool: IO[bytes],
        consume: _Consumer,
    ) -> list[tuple[KnownFile, HashedFile]]:
        """Let `consume` take the entries of each source, and return the files that have any.

        Overlaps are found after all sources have been read, so nothing may be appended before
        this method returns.

        Args:
            spool: an empty, unbuffered file, which holds the returned hashes.
            consume: if its batches raise `WrongGuessError`, it must forget them and let that pass.
        """
        is_only_new = self._policy is OverlapPolicy.ONLY_NEW
        files = []
        consume_first = _discard if is_only_new else consume
        for file in self._read_each(sources, message_bytes_max, spool, consume_first):
            source = file.reader.source
            for warning in source.warnings:
                self._report(warning)
            if file.hashes.count:
                files.append(file)
            else:
                self._report(f"{source.name} has no records")
        staged = []
        for file, known in zip(files, self._find_known(files), strict=True):
            skipped = known.count(True)
            self.already_imported += skipped
            if skipped == file.hashes.count:
                continue
            if is_only_new:
                consume(file.reader, file.read_unknown(known))
            staged.append((self._describe(file, skipped), file.hashes))
        return staged

    def _read_each(
        self,
        sources: Iterable[Source],
        message_bytes_max: int,
        spool: IO[bytes],
        consume: _Consumer,
    ) -> Iterator[NewFile]:
        # Release 1 did not hash the topic, so a file is compared by the value of --topic.
        old = [file for file in (*self._known, *self._maybe_lost) if file.key not in self._hashes]
        topic = self._options.topic
        for_pipes = index_by_end(old)
        for_files = index_by_end(file for file in old if topic_of(file.options) == topic)

        def read(source: Source, *, may_guess: bool) -> NewFile:
            reader = EntryReader(source, self._options, message_bytes_max, may_guess=may_guess)
            by_end = for_pipes if source.path is None else for_files
            file = NewFile(reader, spool, by_end, has_time=self._options.time is not None)
            consume(reader, file.read())
            return file

        for source in sources:
            try:
                file = read(source, may_guess=True)
            except WrongGuessError:
                source.warnings.clear()
                file = read(source, may_guess=False)
            yield file

    def _describe(self, file: NewFile, skipped: int) -> KnownFile:
        source = file.reader.source
        return KnownFile(
            source.path,
            source.sha256,
            self._arguments,
            file.hashes.count - skipped,
            file.end_hashes,
            spelling=self._spelling,
            skipped=skipped,
        )

    def _find_known(self, files: Sequence[NewFile]) -> list[bytearray]:
        """Return which records of each file to leave out, or refuse a file."""
        if self._policy is OverlapPolicy.IMPORT_ALL:
            return [bytearray(file.hashes.count) for file in files]
        certain = [file for file in self._known if file.status is not FileStatus.ABANDONED]
        abandoned = [file for file in self._known if file.status is FileStatus.ABANDONED]
        new = [file.hashes for file in files]
        shared = find_shared(self._hashes_of(certain), new, among_new=True)
        doubtful = find_shared(self._hashes_of(abandoned + self._maybe_lost), new, among_new=False)
        is_certain = set(certain).__contains__
        return [
            self._check_overlap(*results, is_certain)
            for results in zip(files, shared, doubtful, strict=True)
        ]

    def _hashes_of(self, files: Iterable[KnownFile]) -> list[HashedFile]:
        return [self._hashes[file.key] for file in files if file.key in self._hashes]

    def _check_overlap(
        self,
        file: NewFile,
        shared: SharedRecords,
        doubtful: SharedRecords,
        is_certain: Callable[[KnownFile], bool],
    ) -> bytearray:
        source = file.reader.source
        known = file.find_known(shared)
        earlier_name = shared.earlier_name
        for old, indexes in file.ends.contained.items():
            if is_certain(old):
                known[indexes.start : indexes.stop] = b"\1" * len(indexes)
                earlier_name = old.name
        if doubtful.earlier_name:
            count = sum(map(operator.gt, file.find_known(doubtful), known, strict=True))
            if count:
                self._require_consent(
                    source,
                    f"{count} of its records are also in {doubtful.earlier_name}, whose import was "
                    "abandoned or may have been lost",
                )
        for old, index in file.ends.found.items():
            if not known[index]:
                self._require_consent(
                    source,
                    f"it overlaps with the import of {old.name}, of which the state has only the "
                    "first and the last record",
                )
        changed = self._changed.get(source)
        count = known.count(True)
        if count and self._policy is OverlapPolicy.REFUSE:
            change = "" if changed is None else f"{_describe_change(source, changed)}, and "
            raise source.error(
                None,
                f"{change}{count} of its {len(known)} records are also in {earlier_name}. "
                f"{_ONLY_NEW_ADVICE}",
            )
        if changed is not None:
            is_compared = changed.key in self._hashes or changed in file.ends.contained
            change = _describe_change(source, changed)
            if not is_compared:
                self._require_consent(source, change)
            if self._policy is OverlapPolicy.REFUSE:
                raise source.error(None, f"{change}. {_ONLY_NEW_ADVICE}")
        return known

    def _is_usable(self, file: KnownFile) -> bool:
        if file.status is FileStatus.ABANDONED or not is_same_import(file.options, self._arguments):
            return False
        return self._policy is not OverlapPolicy.IMPORT_ALL or file.spelling == self._spelling

    def _require_unfinished_files(self, sources: Sequence[Source]) -> None:
        """Refuse a command that would also deliver the records of another one."""
        hashes = {source.sha256 for source in sources}
        for file in self._known:
            is_repeated = file.sha256 in hashes and self._is_usable(file)
            if file.status is FileStatus.STAGED and not is_repeated:
                raise InputError(
                    f"the import of {file.name} with {_describe_options(file)} is unfinished, "
                    "and this command has other content or options; first finish that import with "
                    "--resume in place of the files, or drop its remaining records with --abandon"
                )

    def _require_consent(self, source: Source, cause: str) -> None:
        if self._policy is not OverlapPolicy.IMPORT_ALL:
            raise source.error(
                None,
                f"{cause}. Leave this input out, import only its missing records, or add "
                "--accept-changes to append all its records, even those that the log already has",
            )


def _discard(_: EntryReader, batches: Iterable[EntryBatch]) -> None:
    for _batch in batches:
        pass


def _index(files: Iterable[KnownFile]) -> defaultdict[str | None, list[KnownFile]]:
    """Return the files by their content and by their path."""
    index: defaultdict[str | None, list[KnownFile]] = defaultdict(list)
    for file in files:
        for key in filter(None, (file.sha256, file.path)):
            index[key].append(file)
    return index


def _describe_change(source: Source, earlier: KnownFile) -> str:
    if earlier.sha256 != source.sha256:
        return "the file has changed since it was imported"
    return f"the options have changed since the file was imported with {_describe_options(earlier)}"


def _describe_options(file: KnownFile) -> str:
    return f"{file.options} {file.spelling}".strip() or "no options"
