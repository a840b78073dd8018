"""The drills stay inside their machines, follow the manual, and notice a wrong log."""

import pytest

from tests.drills.final_check import Ledger, check_appends, check_deliveries, check_rows
from tests.drills.machines import Site
from tests.drills.manual import read_steps
from tests.drills.programs import Sent
from tests.drills.system import System
from tests.support.waiting import wait_until

PAGE = """
## Other

    other

## Steps

1. No command.
2. Two blocks:

       one

   And then:

       two

3. Last.
"""


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


@pytest.mark.parametrize(
    "script", ["ls /usr", "ls /", "ls '/var/log'", "cat </tmp/x", "ls /etc/../usr", "x=/srv/a"]
)
def test_script_with_an_unmapped_path_is_refused(site, script):
    with pytest.raises(AssertionError, match="not mapped"):
        site.machines["a.example"].translate(script)


def test_script_with_an_unmapped_host_is_refused(site):
    with pytest.raises(AssertionError, match="not mapped"):
        site.machines["a.example"].translate("curl https://NODE:8000/readyz")


def test_paths_after_ssh_belong_to_the_other_machine(site):
    a, b = site.machines["a.example"], site.machines["b.example"]
    a.run("echo https://b.example:8000 >/etc/x; cat /etc/x | ssh root@b.example tee /etc/y")
    assert b.path("/etc/y").read_text() == f"{b.url}\n"


def test_program_without_a_stand_in_is_not_found(site):
    assert site.machines["a.example"].attempt("command -v mount").status != 0


def test_timer_keeps_its_service_until_the_units_are_reloaded(site):
    machine = site.machines["a.example"]
    service = machine.path("/etc/systemd/system/job.service")
    journal = machine.systemd.journal(service.name)
    journal.touch()
    service.with_suffix(".timer").touch()
    service.write_text("ExecStart=/opt/bin/replog --version\n")
    machine.run("systemctl start job.timer")

    service.write_text("")
    runs = machine.systemd.runs[service.name]
    earlier_count = len(runs)
    wait_until(lambda: len(runs) > earlier_count, "the timer fires while the file is empty")

    service.write_text("ExecStart=/opt/bin/replog template\n")
    machine.run("systemctl daemon-reload")
    wait_until(lambda: "replog.service" in journal.read_text(), "the new command runs")


def test_steps_are_read_with_all_their_blocks():
    assert read_steps(PAGE, "Steps") == {2: "one\ntwo\n"}


def test_toml_block_replaces_settings_and_output_is_not_run(site):
    blocks = '```toml\n   peer = "b.example"\n   ```\n\n   ```text\n   ok\n   ```'
    a, b = site.machines["a.example"], site.machines["b.example"]
    a.config.parent.mkdir()
    a.config.write_text('peer = "old"\npeers = 2\n')
    a.run(read_steps(f"{PAGE}\n   {blocks}\n", "Steps")[3])
    assert a.config.read_text() == f'peers = 2\npeer = "{b.host}:{b.port}"\n'


def test_command_outside_the_numbered_steps_is_refused():
    with pytest.raises(AssertionError, match="outside the steps"):
        read_steps(PAGE.replace("3. Last.", "Or run:\n\n    three"), "Steps")


def test_drill_that_skips_a_step_fails(tmp_path):
    with pytest.raises(AssertionError, match="skipped steps"), System(tmp_path) as system:
        system.procedure("recovery.md", "Replace a lost disk")


@pytest.mark.parametrize(
    ("log", "kind"), [(["a"], "lost"), (["a", "b", "b"], "duplicate"), (["a", "b", "c"], "phantom")]
)
def test_wrong_log_is_reported(log, kind):
    with pytest.raises(AssertionError, match=f"{kind}: "):
        check_appends([Sent("a", 1, 2, id=1), Sent("b", 3, 4, id=2)], log, set())


def test_documented_loss_excuses_only_what_the_survivor_lacks():
    ledger = Ledger(entries={1: "a", 2: "b", 3: "c"})
    ledger.accept_loss({1: "a", 2: "b"}, {"a", "b", "c"})
    assert ledger.losable == {"c"}
    with pytest.raises(AssertionError, match="after 1 are lost"):
        ledger.final_log({1: "a"})


def test_missing_row_or_delivery_is_reported():
    with pytest.raises(AssertionError, match="rows are lost"):
        check_rows(["a", "b"], ["b"], set())
    with pytest.raises(AssertionError, match="skipped the entries"):
        check_deliveries({"b": {"2"}}, ["a", "b"], Ledger())


def test_second_webhook_id_is_excused_only_for_an_unconfirmed_entry():
    deliveries = {"a": {"1-old"}, "b": {"2-old", "2-new"}}
    check_deliveries(deliveries, ["a", "b"], Ledger(unconfirmed={"b"}))
    with pytest.raises(AssertionError, match="two webhook ids"):
        check_deliveries(deliveries, ["a", "b"], Ledger(unconfirmed={"a"}))
    deliveries["b"] = {"1-old", "2-new"}
    with pytest.raises(AssertionError, match="one webhook id"):
        check_deliveries(deliveries, ["a", "b"], Ledger(unconfirmed={"b"}))
