"""The Debian package upgrades units as `replog service upgrade` does, but keeps edited ones."""

import sys
from contextlib import closing

import pytest

from replog.admin.provisioning.templates import render_template
from replog.admin.services import package, upgrade
from tests.admin.services.service_machine import ServiceMachine

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux (abstract sockets)")

NEW_LINE = "# A line of the next release\n"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    with closing(ServiceMachine(tmp_path, monkeypatch)) as machine:
        yield machine


def test_upgrade_replaces_only_the_units_that_the_old_release_wrote(machine, monkeypatch, capsys):
    node = machine.units / "replog.service"
    node.write_text(render_template(node.name))
    relay = machine.units / "replog-outbox.service"
    edited_text = render_template(relay.name).replace("[Service]\n", "[Service]\nNice=5\n")
    relay.write_text(edited_text)
    package.main("record", str(machine.root))

    monkeypatch.setattr(upgrade, "render_template", lambda *key: NEW_LINE + render_template(*key))
    package.main("upgrade", str(machine.root))
    assert node.read_text() == NEW_LINE + render_template(node.name)
    assert relay.read_text() == edited_text
    assert f"warning: {relay} was kept" in capsys.readouterr().err


def test_unit_that_is_edited_after_a_removal_survives_the_next_installation(machine):
    node = machine.units / "replog.service"
    node.write_text(render_template(node.name))
    package.main("record", str(machine.root))
    edited_text = node.read_text() + "# An edit\n"
    node.write_text(edited_text)
    package.main("upgrade", str(machine.root))
    assert node.read_text() == edited_text
