"""Every `replog` command in a message, a help text or the manual exists, with its options.

Those of the manual also get no warning about their arguments.
"""

import ast
import re
import shlex
from collections.abc import Iterator

import pytest

from replog.cli.argument_checks import check_arguments
from replog.common.command_line import format_options
from replog.credentials.tokens import describe_mixed_roles, parse_roles
from tests.cli.runner import COMMAND
from tests.project.source import ROOT, SOURCE

PAGES = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md")]

VALUE = "VALUE"
"""Replaces the variable parts of a formatted string."""

COMMAND_PATTERN = re.compile(
    r"""(?:`|<code>|(?:^|\ \ |\$\()\ *|:\ |bin/|ssh\ \S+\ )  # where a command starts, unlike prose
    replog\ (?P<name>[a-z]+)\b
    (?P<arguments>(?:\ (?!--\ )(?:'[^'\n]*'|"[^"\n]*"|[^\s`|;&<>()'"]+))*)""",
    re.MULTILINE | re.VERBOSE,
)


def messages(source: str) -> Iterator[str]:
    """Yield the string literals, including docstrings, and the commands that calls suggest."""
    nodes = list(ast.walk(ast.parse(source)))
    formatted = [node for node in nodes if isinstance(node, ast.JoinedStr)]
    parts = {part for node in formatted for part in node.values}
    for node in formatted:
        yield "".join(map(render, node.values))
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in parts:
            yield node.value
        elif isinstance(node, ast.Call):
            yield from suggested_commands(node)


def suggested_commands(call: ast.Call) -> Iterator[str]:
    function, *arguments = (
        call.args if ast.unparse(call.func) == "partial" else [call.func, *call.args]
    )
    if ast.unparse(function).endswith((".suggest", "endpoints.repeat", "shell_command")):
        options = {one.arg: VALUE for one in call.keywords if one.arg not in {None, "at"}}
        yield f"`replog {' '.join(map(render, arguments))}{format_options(**options)}`"


def render(part: ast.expr) -> str:
    return part.value if isinstance(part, ast.Constant) else VALUE


def mistakes(text: str) -> Iterator[str]:
    for match in COMMAND_PATTERN.finditer(text):
        command = COMMAND.commands.get(match["name"])
        if command is None:
            if not match[0].startswith("replog"):  # A sentence can start a line with that word.
                yield f"{match[0].strip()}: unknown command"
            continue
        words = re.sub(r"'[^']*'|\"[^\"]*\"", VALUE, match["arguments"]).partition(". ")[0].split()
        parameters = list(command.params)
        if command.name == "service" and words[:1] == ["add"]:
            for wrapped in COMMAND.commands.keys() & words[1:2]:
                parameters += COMMAND.commands[wrapped].params
        options = {"--help", *(name for parameter in parameters for name in parameter.opts)}
        for word in words:
            option = re.match(r"--[a-z][a-z-]*|-[a-z]\b", word)
            if option and option[0] not in options:
                yield f"{match[0].strip()}: unknown option {option[0]}"
        choices = (one.metavar for one in command.params if not one.opts[0].startswith("-"))
        actions = re.findall(r"\b[a-z]+\b", next(choices, None) or "")
        action = words[0].rstrip(".,") if words else ""
        if actions and action.isalpha() and action.islower() and action not in actions:
            yield f"{match[0].strip()}: unknown action {action}"


@pytest.mark.parametrize(
    "text",
    [
        "run `replog repair`",
        "restore it with: replog restore --form URL DIR",
        "    replog members delete URL",
        "    replog service add outbox URL --replace --post URL",
        *messages('f"see `replog get -z {entry_id}`"'),
        next(messages('node.suggest("get", form=1)')),
    ],
)
def test_wrong_command_is_found(text):
    assert len(list(mistakes(text))) == 1


def test_commands_in_messages_and_help_texts_are_valid():
    sources = (path.read_text() for path in SOURCE.rglob("*.py"))
    relevant = (
        source
        for source in sources
        if re.search(r"replog [a-z]|suggest|repeat|shell_command", source)
    )
    texts = sorted({text for source in relevant for text in messages(source)})
    assert [mistake for text in texts for mistake in mistakes(text)] == []


def test_commands_in_the_manual_and_the_deployment_files_are_valid():
    paths = [*PAGES, *ROOT.glob("src/replog/deploy/*.*")]
    assert [f"{path.name}: {one}" for path in paths for one in mistakes(path.read_text())] == []


def argument_warnings(text: str) -> Iterator[str]:
    """Yield what the commands in `text` warn about before they run. Raises: UsageError."""
    for match in COMMAND_PATTERN.finditer(text.replace("\\\n", "")):
        if command := COMMAND.commands.get(match["name"]):
            expanded = re.sub(r"\$\{.*?\}|\$\w*|(?<= )~", VALUE, match["arguments"])
            words = shlex.split(expanded.partition(". ")[0].rstrip("\\"))
            # The shared command caches its help option, so it needs the settings that define `-h`.
            settings = {**COMMAND.context_settings, "resilient_parsing": True}
            with command.make_context(match["name"], words, **settings) as context:
                warnings = check_arguments(context)
                if ":" in (roles := context.params.get("roles") or ""):
                    warnings.append(describe_mixed_roles(parse_roles(roles)))
            yield from (f"{match[0].strip()}: {warning}" for warning in warnings if warning)


@pytest.mark.parametrize(
    "text", ['    replog notary "$DIR" --witness "" ""', "`replog tokens create a read,append:a/`"]
)
def test_command_with_a_warning_is_found(text):
    assert len(list(argument_warnings(text))) == 1


def test_commands_in_the_manual_get_no_warning():
    found = [f"{path.name}: {one}" for path in PAGES for one in argument_warnings(path.read_text())]
    assert found == []
