"""Select one person's entries in a backup, and print their ids as options for `replog erase`.

    .venv/bin/python examples/select_entries.py BACKUP review.txt ann@acme.example "Ann Lee"

A search for `ann@acme.example` also finds `joann@acme.example`. The script therefore lists each
spelling that it finds in the review file, and prints no id until you have decided on all of them.
Edit the file, and run the same command again. docs/operations/find-entries.md has the procedure.

The script needs only Python 3.11 and the `replog` command, and never changes the backup.
It exits with 0 on success, 1 if the search, the review or --check fails or is unfinished,
2 for a wrong argument, and 3 if there is nothing to erase.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

ERASE = "erase"
KEEP = "keep"
EACH = "each"
UNDECIDED = "?"
INSTRUCTIONS = """\
# Each line has a decision, a number of entries, and a spelling or an entry. Replace each ? with:
#   erase   if it is the person's. An entry that also names someone else is erased too.
#   keep    if it is someone else's.
#   each    if several people may share the spelling. The next run then lists its entries.
"""
NOTHING_TO_ERASE = 3

# The bound keeps a message that is one huge word, such as Base64, from filling the review.
WORD = r'[^\s"<>(),;:=]{1,200}'
REST_OF_WORD = re.compile(f"(?:{WORD})?")
REST_AND_NEXT_WORD = re.compile(f"(?:{WORD})?(?:,? {WORD})?")
REVERSED_REST_AND_PREVIOUS_WORD = re.compile(f"(?:{WORD})?(?: ,?{WORD})?")
JSON_STRING = re.compile(r'("(?:[^"\\]++|\\.)*+"?)', re.DOTALL)
UNICODE_ESCAPE = re.compile(r"(?<!\\)(\\++)u([0-9a-fA-F]{4})(?:\\++u([dD][c-fC-F][0-9a-fA-F]{2}))?")
ESCAPE_OR_QUOTE = re.compile(r'\\u[0-9a-fA-F]{4}|\\.|"', re.DOTALL)


class SelectionError(Exception):
    """No complete list of ids can be given. The message says why, and what to do."""


@dataclass
class Entry:
    id: int
    topic: str | None
    message: str
    spellings: set[str] = field(default_factory=set)

    @property
    def label(self) -> str:
        """The entry's name in the review. The id is not enough, because a restore reuses ids."""
        topic = f" in {self.topic!r}" if self.topic else ""
        return f"entry {self.id}{topic}: {self.message!r}"


# --- spellings ------------------------------------------------------------------------------------


def find_matches(string: str, text: str) -> Iterator[slice]:
    """Yield each place where `text` occurs, with the case folding of `replog get --ignore-case`."""
    folded = string.casefold()
    wanted = text.casefold()
    if wanted not in folded:
        return
    # Folding can turn one character into several, as it turns ß into ss.
    origins = [index for index, character in enumerate(string) for _ in character.casefold()]
    for match in re.finditer(f"(?={re.escape(wanted)})", folded):
        yield slice(origins[match.start()], origins[match.start() + len(wanted) - 1] + 1)


def widen(string: str, matches: list[slice], text: str) -> Iterator[str]:
    """Yield each match as whole words. A name also gets the word on either side; an address not."""
    is_address = "@" in text
    before = REST_OF_WORD if is_address else REVERSED_REST_AND_PREVIOUS_WORD
    after = REST_OF_WORD if is_address else REST_AND_NEXT_WORD
    backwards = string[::-1]
    for match in matches:
        start = len(string) - skip(before, backwards, len(string) - match.start)
        yield string[start : skip(after, string, match.stop)]


def skip(pattern: re.Pattern[str], string: str, position: int) -> int:
    """Return the position after the text that `pattern` matches at `position`."""
    match = pattern.match(string, position)
    return match.end() if match else position


def decode_parts(message: str) -> Iterator[str]:
    """Yield the message's JSON strings without their escapes, and the text between them.

    Parsing the whole message instead would lose repeated keys, and fail on deep nesting.
    """
    for part in JSON_STRING.split(message):
        try:
            yield json.loads(part) if part.startswith('"') else part
        except ValueError:
            yield part


def decode_escape(escape: re.Match[str]) -> str:
    """Decode one escape or a surrogate pair. Each level of nesting has doubled its backslash."""
    backslashes, first_half, second_half = escape.groups("")
    own_count = len(backslashes) & -len(backslashes)  # The largest power of two that divides it.
    character = bytes.fromhex(first_half + second_half).decode("utf-16-be", "surrogatepass")
    return backslashes[own_count:] + character


def searched_forms(string: str) -> set[str]:
    """Return `string` with and without its Unicode escapes, because replog searches both."""
    return {string, UNICODE_ESCAPE.sub(decode_escape, string)}


def find_spellings(message: str, text: str) -> set[str]:
    """Return a spelling for every match, so that another person's cannot hide this person's."""
    spellings: set[str] = set()
    for part in decode_parts(message):
        for form in searched_forms(part):
            spellings.update(widen(form, list(find_matches(form, text)), text))
    # A match that includes an escape or a quote, like `m\u00fcller`, is gone from the parts.
    for form in searched_forms(message):
        masked = ESCAPE_OR_QUOTE.sub(lambda found: "\0" * len(found[0]), form)
        undecoded = [match for match in find_matches(form, text) if "\0" in masked[match]]
        spellings.update(widen(form, undecoded, text))
    return spellings


# --- the search -----------------------------------------------------------------------------------


def search(replog: list[str], backup: str, text: str) -> list[Entry]:
    """Return all entries that contain `text`. Raises SelectionError unless it read everything."""
    command = [*replog, "get", f"--backup={backup}", f"--contains={text}", "--ignore-case"]
    result = subprocess.run(  # noqa: S603 - the user names the program
        [*command, "--json"], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=False
    )
    if result.returncode != 0:
        raise SelectionError(
            f"the search is incomplete, because `replog get` exited with code {result.returncode}. "
            "Correct the cause that it printed, and run this command again"
        )
    try:
        records = [json.loads(line) for line in result.stdout.splitlines()]
        return [Entry(record["id"], record.get("topic"), record["message"]) for record in records]
    except (ValueError, KeyError, TypeError) as error:
        raise SelectionError(
            f"`replog get` printed something other than entries: {error}"
        ) from None


def find_entries(replog: list[str], backup: str, texts: list[str]) -> list[Entry]:
    """Return the entries that contain any of `texts`, in order and with their spellings."""
    entries: dict[int, Entry] = {}
    for text in texts:
        found = search(replog, backup, text)
        print(f"entries that contain {text!r}: {len(found)}", file=sys.stderr)
        for entry in found:
            # repr() keeps a spelling on one line, and makes invisible characters visible.
            spellings = {repr(spelling) for spelling in find_spellings(entry.message, text)}
            # If replog matched in a way that this script cannot show, you review the whole entry.
            entries.setdefault(entry.id, entry).spellings |= spellings or {entry.label}
    return [entries[entry_id] for entry_id in sorted(entries)]


# --- the review -----------------------------------------------------------------------------------


class Review:
    """The file with your decisions. The script only adds lines to it, so it never loses one.

    Its first line names the texts, because the decisions about one person are wrong for another.
    """

    def __init__(self, path: Path, texts: list[str]) -> None:
        self.path = path
        self._title = f"# Review of {', '.join(map(repr, sorted(texts)))}"
        self._decisions: dict[str, str] = {}
        self._questions: Counter[str] = Counter()
        try:
            lines = path.read_text(encoding="utf-8-sig").splitlines()
        except FileNotFoundError:
            lines = []
        except UnicodeDecodeError:
            raise SelectionError(f"{path} is not UTF-8. Save it in that encoding") from None
        self._is_new = not lines
        if lines and lines[0].strip() != self._title:
            raise SelectionError(f"{path} is not a review of these texts. Name a new file")
        for number, line in enumerate(lines, 1):
            if line.strip() and not line.startswith("#"):
                self._read_decision(line.strip(), location=f"{path}, line {number}")

    def _read_decision(self, line: str, location: str) -> None:
        match = re.fullmatch(r"(\S+)\s+\d+\s+(.+)", line)
        if not match:
            raise SelectionError(f"{location}: expected a decision, a number and a spelling")
        decision, subject = match.groups()
        choices = [ERASE, KEEP] if subject.startswith("entry ") else [ERASE, KEEP, EACH]
        if decision not in {*choices, UNDECIDED}:
            raise SelectionError(f"{location}: got {decision!r}, expected {' or '.join(choices)}")
        if self._decisions.setdefault(subject, decision) != decision:
            raise SelectionError(f"{location}: an earlier line has another decision. Delete one")

    def select(self, entries: list[Entry]) -> list[int]:
        """Return the ids to erase. Raises SelectionError after adding any open questions."""
        ids = [entry.id for entry in entries if self._is_selected(entry)]
        if self._questions:
            self._write_questions()
            raise SelectionError(
                f"the review is unfinished. Replace each ? in {self.path} "
                f"({len(self._questions)} left), and run this command again"
            )
        return ids

    def _is_selected(self, entry: Entry) -> bool:
        decisions = {self._ask(spelling) for spelling in entry.spellings}
        return ERASE in decisions or (EACH in decisions and self._ask(entry.label) == ERASE)

    def _ask(self, subject: str) -> str:
        decision = self._decisions.get(subject, UNDECIDED)
        if decision == UNDECIDED:
            self._questions[subject] += 1
        return decision

    def _write_questions(self) -> None:
        lines = [
            f"{UNDECIDED} {count:7}  {subject}\n"
            for subject, count in sorted(self._questions.items())
            if subject not in self._decisions
        ]
        if not lines:
            return
        # The file has personal data, so only its owner may read it.
        descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        with open(descriptor, "w", encoding="utf-8") as file:
            if self._is_new:
                file.write(f"{self._title}\n{INSTRUCTIONS}")
            file.writelines(["\n", *lines])


# --- the command ----------------------------------------------------------------------------------


def parse_argument(value: str) -> str:
    if not value.strip():
        raise argparse.ArgumentTypeError("it is empty, perhaps because a variable is not set")
    if value != value.strip():  # Such a text would miss the entries that lack the space.
        raise argparse.ArgumentTypeError(f"{value!r} starts or ends with white space")
    return value


def parse_command(value: str) -> list[str]:
    return shlex.split(parse_argument(value))


def find_replog() -> str:
    """Look beside this Python too, because its virtual environment may not be in PATH."""
    directories = os.pathsep.join([*os.get_exec_path(), os.path.dirname(sys.executable)])
    return shutil.which("replog", path=directories) or "replog"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("backup", metavar="BACKUP", type=parse_argument, help="a directory or an s3:// URL")
    add("review", metavar="REVIEW", type=parse_argument, help="the file for your decisions")
    add("texts", metavar="TEXT", type=parse_argument, nargs="+", help="the person's identifiers")
    add("--check", action="store_true", help="succeed only if nothing is left to erase")
    add(
        "--replog",
        metavar="COMMAND",
        type=parse_command,
        default=[find_replog()],
        help="the command that runs replog, for example in a container",
    )
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    try:
        review = Review(Path(arguments.review), arguments.texts)
        entries = find_entries(arguments.replog, arguments.backup, arguments.texts)
        ids = review.select(entries)
    except (SelectionError, OSError) as error:
        sys.exit(f"error: {error}")
    print("".join(f"--id={entry_id}\n" for entry_id in ids), end="", flush=True)
    print(f"entries to erase: {len(ids)}, to keep: {len(entries) - len(ids)}", file=sys.stderr)
    if arguments.check and ids:
        sys.exit(f"error: {arguments.backup} still has entries of the person")
    if not arguments.check and not ids:
        sys.exit(NOTHING_TO_ERASE)


if __name__ == "__main__":
    main()
