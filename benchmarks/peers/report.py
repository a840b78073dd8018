"""Formats the results, goals and systems for docs/reference/benchmarks.md.

PURE.
"""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks.peers.figures import Figures, Quantity
from benchmarks.peers.goals import all_goals, judge
from benchmarks.peers.plot import Bar, Panel, draw
from benchmarks.peers.results import Results
from benchmarks.peers.rows import appends
from benchmarks.peers.rows.row import Row
from benchmarks.peers.rows.table import ROW_BY_NAME, ROWS
from benchmarks.peers.systems import ours
from benchmarks.report import table

DOCUMENT = "benchmarks.md"
BEGIN, END = "<!-- figures: make bench-peers -->", "<!-- end of the figures -->"
PICTURE = "benchmarks-peers.svg"
PLOTTED_CLIENTS = (1, 32, 256)
DISTURBED_PERCENT = 15
"""How much of the processors others may take before the document warns of it."""


def goals_text(results: Results) -> str:
    """Return the verdicts as a plain table."""
    verdicts = [judge(goal, results.figures()) for goal in all_goals()]
    rows = [
        [
            f"{verdict.goal.quantity.row}: {verdict.goal.quantity.text}",
            verdict.goal.text(),
            verdict.value_text(),
            verdict.text(),
        ]
        for verdict in verdicts
    ]
    return table("Goals", ["work", "goal", "came out", ""], rows)


def figures_text(row: str, results: Results) -> str:
    """Return the results of one row as a plain table."""
    figures = results.figures().of_row(row)
    return table(ROW_BY_NAME[row].title, ["", *figures.systems()], _figure_rows(figures))


def document(text: str, results: Results) -> str:
    """Return `text` with the section between `BEGIN` and `END` regenerated."""
    before, _, rest = text.partition(BEGIN)
    _, _, after = rest.partition(END)
    lines = [
        BEGIN,
        *_opening(results),
        *(line for row in ROWS for line in _row(row, results)),
        *_systems(results),
        END,
    ]
    return before + "\n".join(lines) + after


def picture(results: Results) -> str:
    """Return the single appends of every system as SVG."""
    figures = results.figures()
    portraits = {one.portrait.name: one.portrait for one in results.versions}
    panels = []
    for clients in PLOTTED_CLIENTS:
        bars = []
        for name, portrait in portraits.items():
            measured = figures.measured(appends.per_second(clients), name)
            if measured is not None:
                bars.append(Bar(name, measured, name == ours.NAME, not portrait.is_synced))
        if bars:
            panels.append(Panel(appends.per_second(clients).text, bars))
    return draw(
        panels,
        note=(
            "Median, lowest and highest round. Pale: acknowledged before all the copies that are "
            "counted are promised to be on disk."
        ),
    )


def _opening(results: Results) -> list[str]:
    machine = results.machine
    rounds = " or ".join(
        dict.fromkeys(f"{run.rounds} rounds of {run.seconds:g} s" for run in results.runs)
    )
    return [
        f"Medians of {rounds}, with the lowest and the highest in brackets.",
        f"Machine: {machine.processors} cores, {machine.processor}, {machine.system},",
        f"{machine.filesystem}, Python {machine.python}.",
        f"One fdatasync took {machine.sync_ms.text(2)} ms.",
        "The last column has our goals, **bold** where we miss them. Its ratios are medians of",
        "the ratios of single rounds, which are measured next to each other.",
        "",
        *_warning(results),
    ]


def _warning(results: Results) -> list[str]:
    rows = [run.row for run in results.runs if run.others_percent > DISTURBED_PERCENT]
    if not rows:
        return []
    return [
        f"**Not on an idle machine**: others took more than {DISTURBED_PERCENT} % of the",
        f"processors in {', '.join(rows)}.",
        "These figures, and the ratios of what needs much of a processor, may be far lower than on",
        "an idle one: measure again before they are cited.",
        "",
    ]


def _row(row: Row, results: Results) -> list[str]:
    figures = results.figures().of_row(row.name)
    if not figures.samples:
        return []
    picture = (
        [f"![Single appends a second, by system and number of clients]({PICTURE})", ""]
        if row.name == appends.ROW
        else []
    )
    goals = [_goals_of(quantity, results) for quantity in figures.samples]
    rows = [[*cells, goal] for cells, goal in zip(_figure_rows(figures), goals, strict=True)]
    table_lines = _markdown(["", *figures.systems(), "goal"], rows)
    return [f"### {row.title}", "", row.text, "", *picture, *table_lines, ""]


def _goals_of(quantity: Quantity, results: Results) -> str:
    """Return the goals for one quantity, each with its measured ratio."""
    figures = results.figures()
    texts = []
    for goal in all_goals():
        verdict = judge(goal, figures)
        if goal.quantity == quantity and verdict.value is not None:
            text = f"{goal.text()}: {verdict.value_text()}" if goal.against else goal.text()
            texts.append(f"**{text}**" if verdict.is_missed else text)
    return "<br>".join(texts)


def _figure_rows(figures: Figures) -> list[list[str]]:
    return [
        [quantity.text, *(_cell(figures, quantity, system) for system in figures.systems())]
        for quantity in figures.samples
    ]


def _cell(figures: Figures, quantity: Quantity, system: str) -> str:
    measured = figures.measured(quantity, system)
    return measured.text(quantity.digits) if measured is not None else ""


def _systems(results: Results) -> list[str]:
    rows = [
        [
            one.portrait.name,
            one.version,
            one.portrait.settings,
            " ".join(filter(None, [one.portrait.promise, one.portrait.source])),
        ]
        for one in results.versions
    ]
    missing = (
        [f"Not here, and so not measured: {', '.join(results.missing)}.", ""]
        if results.missing
        else []
    )
    header = ["", "version", "how it ran", "what an acknowledgement promises"]
    return ["### The systems", "", *missing, *_markdown(header, rows), ""]


def _markdown(header: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    lines = [header, ["---"] * len(header), *rows]
    return [f"| {' | '.join(cells)} |" for cells in lines]
