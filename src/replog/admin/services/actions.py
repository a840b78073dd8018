"""The steps of `replog service add`, `rotate`, `remove` and `list`.

Safety: a service's file always holds a valid token. The old one is revoked only after the service
has worked with the new one, and the new one only after the old file is back.
"""

from __future__ import annotations

import secrets
import shlex
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress

from replog.admin.provisioning import service as machine
from replog.admin.services import environment_file, layout, systemd
from replog.admin.services.change import ServiceChange
from replog.admin.services.layout import ClientService, ServiceKind
from replog.admin.services.plan import ServicePlan, mask_secrets
from replog.admin.services.token import (
    LOGIN_VARIABLES,
    OWN_ID_VARIABLE,
    OWN_MACHINE_VARIABLE,
    ServiceToken,
    token_id,
    urls_overlap,
)
from replog.common.command_line import shell_command
from replog.common.exit_codes import CommandError, ExitCode, fail
from replog.common.printing import print_note, print_table
from replog.common.service_status import ServiceStatus
from replog.core.backup_names import BACKUP_CONSUMER_PREFIX
from replog.credentials.files import write_secret
from replog.tools.webhook.sender import SECRET_VARIABLE


def add(plan: ServicePlan, *, replace: bool) -> None:
    service = plan.service
    stored = service.read_variables()
    systemd.check_unit_is_current(service)
    systemd.check_not_overridden(service, plan.drop_in)
    _check_track(plan)
    _check_secret(plan, stored)
    changes = {**plan.settings, **plan.inherited}
    new_secret = _create_missing_secret(plan, stored)
    if new_secret is not None:
        changes[SECRET_VARIABLE] = new_secret
    differences = _describe_differences(plan, changes, stored)
    if differences and systemd.is_installed(service):
        _confirm_differences(service, differences, replace=replace)
    token = ServiceToken(service)
    if plan.inherited:
        print_note(f"using {', '.join(plan.inherited)} from the environment")
    _try_settings(plan, changes)

    with ServiceChange(on_undone=token.discard_new) as change:
        login = token.provide(plan.roles)
        if not (login or differences or replace) and _is_working(service):
            print_note(f"{service.unit} is already running, and nothing has changed")
            return
        for path, text in service.render_units().items():
            if not path.exists():
                change.write(path, text, mode=0o644)
        # The user comes first, so that not even a power cut lets a command run as the node's user.
        change.write(service.drop_in, plan.drop_in, mode=0o644)
        change.set_variables(service.token_file, login)
        change.set_variables(service.settings_file, changes)
        if service.existence_marker.exists() and not systemd.is_installed(service):
            # `systemctl disable` has left the file, and `remove` finds no service to end the wait.
            change.write(service.existence_marker, "", mode=0o644)
        change.restart(service)
        if service.kind is ServiceKind.CONSUMER:
            _mark_as_existing(change, service)
        if login:
            _restart_unless_stopped(change, _other_backups(service))
        systemd.systemctl("enable", service.enabled_unit)
    if new_secret is not None:
        print_note("Give this secret to the receiver:")
        print(new_secret, flush=True)  # noqa: T201
    if "REPLOG_TOKEN" in login:
        token.retire_old()


def _confirm_differences(service: ClientService, differences: list[str], *, replace: bool) -> None:
    if replace:
        print_note(f"changing the settings of {service.unit}:")
    print_note("\n".join(differences))
    # A second database would stop the first one's relay, and a lost --topic would leak entries.
    if not replace:
        fail(f"{service.unit} has other settings: to change them, add --replace", ExitCode.USAGE)


def _mark_as_existing(change: ServiceChange, service: ClientService) -> None:
    """Fail if the service waits: a script that repeats `add` must not undo a deletion."""
    if _is_waiting(systemd.read_state(service.unit)):
        fail(_explain_wait(service), ExitCode.NOT_FOUND)
    change.write(service.existence_marker, layout.EXISTENCE_MARKER, mode=0o644)
    systemd.systemctl("daemon-reload")


def _is_waiting(state: systemd.UnitState) -> bool:
    return state.activity == "active" and state.status == ServiceStatus.WAITING


def find_waiting_services(urls: list[str]) -> list[ClientService]:
    """Return this machine's services that wait for a consumer of the cluster at `urls`."""
    waiting = []
    for service in layout.find_configured_services():
        if service.existence_marker.exists() and _is_waiting(systemd.read_state(service.unit)):
            own_urls = service.read_setting("REPLOG_URL")
            if own_urls and urls_overlap(own_urls, urls):
                waiting.append(service)
    return waiting


def _explain_wait(service: ClientService) -> str:
    return f"{describe_wait(service)}. {advise_on_wait(service)}"


def describe_wait(service: ClientService) -> str:
    return (
        f"{service.unit} is waiting, because the consumer {service.name} was deleted or is missing "
        "from a restored log"
    )


def advise_on_wait(service: ClientService) -> str:
    """The service's own login names the right cluster, and makes its token the consumer's owner."""
    name = service.name
    login = shlex.join(["grep", "-E", "^REPLOG_(URL|TOKEN|CA)=", str(service.token_file)])
    return (
        "To continue, choose the next entry, such as an id, `start` or `now`:\n"
        f"  (export $({login}); replog consumers set {name} --from POSITION)\n"
        "If you have already set the consumer with another token, repeat the service's `replog "
        f"service add` command. To retire the service, run `replog service remove consume {name}`"
    )


def _check_track(plan: ServicePlan) -> None:
    """With one offset for two backups, retention could delete what the slower one lacks."""
    for other in _other_backups(plan.service):
        track = plan.settings["TRACK"] or plan.service.default_variables()["TRACK"]
        if track == other.read_setting("TRACK"):
            fail(f"{other.unit} already uses --track {track}: choose another", ExitCode.USAGE)


def _check_secret(plan: ServicePlan, stored: Mapping[str, str]) -> None:
    """Refuse to replace a webhook's secret with one that is still exported for another webhook."""
    given = set(plan.inherited.get(SECRET_VARIABLE, "").split())
    own = stored.get(SECRET_VARIABLE, "").split()
    if not given or not own or given.intersection(own):
        return
    for other in layout.find_configured_services():
        if given.intersection(other.read_setting(SECRET_VARIABLE).split()):
            fail(
                f"{SECRET_VARIABLE} holds the secret of {other.unit}. Unset the variable to keep "
                f"the secret of {plan.service.unit}. If both are to share a secret, first list the "
                "new and the old secret, with a space between them",
                ExitCode.USAGE,
            )


def _create_missing_secret(plan: ServicePlan, stored: Mapping[str, str]) -> str | None:
    if not plan.is_webhook or SECRET_VARIABLE in plan.inherited or stored.get(SECRET_VARIABLE):
        return None
    if plan.gives_up:
        fail(
            "with --tries, entries would fail before the receiver has a new secret. Give the "
            "receiver one first, such as whsec_$(openssl rand -base64 32), and set "
            f"{SECRET_VARIABLE} to that",
            ExitCode.USAGE,
        )
    return "whsec_" + b64encode(secrets.token_bytes(32)).decode()


def _describe_differences(
    plan: ServicePlan, changes: environment_file.Changes, stored: Mapping[str, str]
) -> list[str]:
    service = plan.service
    defaults = service.default_variables()
    lines = []
    for name, value in changes.items():
        old = stored.get(name, defaults.get(name, ""))
        new = value or defaults.get(name, "")
        if old == new:
            continue
        if name in plan.settings:
            lines += [f"  - {name}={mask_secrets(old)}", f"  + {name}={mask_secrets(new)}"]
        else:
            lines.append(f"  + {name} gets a new value")
    if service.drop_in.exists():
        old_settings = systemd.service_settings(service.drop_in.read_text())
    else:
        old_settings = [f"User={systemd.read_state(service.unit).user}", "ReadWritePaths="]
    new_settings = systemd.service_settings(plan.drop_in)
    lines += [f"  - {line}" for line in old_settings if line not in new_settings]
    lines += [f"  + {line}" for line in new_settings if line not in old_settings]
    return lines


def _try_settings(plan: ServicePlan, changes: environment_file.Changes) -> None:
    if not machine.has_user():
        machine.create_user()
    old_text = environment_file.read_text(plan.service.settings_file)
    without_login = {**changes, **dict.fromkeys(LOGIN_VARIABLES)}
    environment = environment_file.with_changes(old_text, without_login)
    systemd.run_trial(plan.service, environment, plan.drop_in)


def _is_working(service: ClientService) -> bool:
    state = systemd.read_state(service.unit)
    return state.is_enabled and state.activity == "active" and state.status == ServiceStatus.WORKING


def rotate(words: list[str], instance: str | None) -> None:
    service = _find_installed(words, instance)[0]
    sharing_token = [service, *_other_backups(service)]
    for affected in sharing_token:
        systemd.check_unit_is_current(affected)
    token = ServiceToken(service)
    with ServiceChange(on_undone=token.discard_new) as change:
        change.set_variables(service.token_file, token.renew())
        _restart_unless_stopped(change, sharing_token)
    token.retire_old()


def _restart_unless_stopped(change: ServiceChange, services: list[ClientService]) -> None:
    for service in services:
        state = systemd.read_state(service.enabled_unit)
        # A stop leaves this unit failed if the last upload fails. So does a log that contradicts
        # the backup. A start would undo the operator's stop, and a new token cures neither.
        is_failed_bucket = service.kind is ServiceKind.BUCKET and state.activity == "failed"
        if state.is_stopped or is_failed_bucket:
            print_note(f"{service.enabled_unit} stays stopped, and will start with the new token")
        else:
            change.restart(service)


def remove(words: list[str], instance: str | None) -> None:
    service, *others = _find_installed(words, instance)
    if others:
        locations = f"{service.read_target()} or {others[0].read_target()}"
        fail(f"there are two backups: add {locations}", ExitCode.USAGE)
    old_token = service.read_setting("REPLOG_TOKEN")
    if not old_token or _other_backups(service):
        _uninstall(service)
        return
    try:
        token = ServiceToken(service)
    except CommandError as error:
        if error.code is ExitCode.USAGE:  # The user may have meant another cluster's service.
            raise
        _uninstall(service)
        advice = f"If nothing else uses the token, run `replog tokens revoke {token_id(old_token)}`"
        fail(
            f"the service is removed, but its token was not revoked: {error}. {advice}", error.code
        )
    _uninstall(service)
    if token.retire_old():
        login = dict.fromkeys([*LOGIN_VARIABLES, OWN_ID_VARIABLE, OWN_MACHINE_VARIABLE])
        text = environment_file.with_changes(environment_file.read_text(service.token_file), login)
        write_secret(service.token_file, text.encode())


def _uninstall(service: ClientService) -> None:
    systemd.stop(service)
    systemd.systemctl("disable", service.enabled_unit)
    service.existence_marker.unlink(missing_ok=True)
    layout.secrets_exemption(service.unit).unlink(missing_ok=True)
    # Consumers share their unit. Without its drop-in, `systemctl start` would use the node's user.
    if service.kind is not ServiceKind.CONSUMER:
        service.drop_in.unlink(missing_ok=True)
        with suppress(OSError):
            service.drop_in.parent.rmdir()
        for path, text in service.render_units().items():
            if path.exists() and path.read_text() == text:  # An edited file stays.
                path.unlink()
    systemd.systemctl("daemon-reload")
    print_note(f"removed {service.enabled_unit}. Its settings stay in {service.settings_file}")
    if service.kind is not ServiceKind.RELAY:
        consumer = service.name
        if service.is_backup:
            consumer = BACKUP_CONSUMER_PREFIX + service.read_setting("TRACK")
        # Without --config, the command could delete the offset of another cluster's service.
        config = machine.node_paths(service.instance).config
        command = shell_command(
            "consumers", "delete", consumer, config=config if config.exists() else None
        )
        effect = ", and retention waits for it," if service.is_backup else ""
        print_note(f"Its offset stays{effect} until you run `{command}`")


def print_list() -> None:
    rows = []
    notes = []
    for service in filter(systemd.is_installed, layout.find_configured_services()):
        state = systemd.read_state(service.unit)
        activity = _describe_state(service, state)
        rows.append((service.enabled_unit, activity, state.user, _describe_command(service)))
        if activity == "waiting":
            notes.append(_explain_wait(service))
        elif activity == "retrying":
            notes.append(f"{service.unit} is failing: see `journalctl -u {service.unit}`")
    if rows:
        print_table(("UNIT", "STATE", "USER", "COMMAND"), rows)
    else:
        print_note("there are no services; `replog service add` installs one")
    for note in notes:
        print_note(note)


def _describe_state(service: ClientService, state: systemd.UnitState) -> str:
    if service.kind is ServiceKind.DIRECTORY and state.activity != "failed":
        return "stopped" if systemd.read_state(service.enabled_unit).is_stopped else "scheduled"
    if _is_waiting(state):
        return "waiting"
    if state.activity == "active":
        return "retrying" if state.status == ServiceStatus.RETRYING else "running"
    names = {"inactive": "stopped", "activating": "restarting", "deactivating": "stopping"}
    return names.get(state.activity, state.activity)


def _describe_command(service: ClientService) -> str:
    """Return the words that `add` takes for this service, apart from its user and directories."""
    stored = service.read_variables()
    command = "consume" if service.kind is ServiceKind.CONSUMER else service.name
    words = [command, service.read_target()]
    for name in ("EVERY", "TRACK", "METRICS_HOST", "METRICS_PORT"):
        if name in stored and name in service.default_variables():
            words += ["--" + name.lower().replace("_", "-"), stored[name]]
    text = f"{environment_file.join_arguments(words)} {stored.get('ARGUMENTS', '')}"
    return mask_secrets(text.strip())


def _find_installed(words: list[str], instance: str | None) -> list[ClientService]:
    match words:
        case ["backup"]:
            named = layout.backup_services(instance)
        case ["backup", location]:
            backups = layout.backup_services(instance)
            location = location.rstrip("/")
            named = [backup for backup in backups if backup.read_target().rstrip("/") == location]
        case ["outbox"]:
            named = [layout.relay_service(instance)]
        case ["consume", name]:
            named = [layout.consumer_service(name, instance)]
        case _:
            fail("expected `backup`, `outbox` or `consume NAME`", ExitCode.USAGE)
    installed = [service for service in named if systemd.is_installed(service)]
    if not installed:
        fail("there is no such service: `replog service` lists them", ExitCode.NOT_FOUND)
    return installed


def _other_backups(service: ClientService) -> list[ClientService]:
    """Return the installed services that share the token file of `service`."""
    if not service.is_backup:
        return []
    backups = layout.backup_services(service.instance)
    return [backup for backup in backups if backup != service and systemd.is_installed(backup)]
