"""Turns the monitors' settings into values for the Helm chart, and keeps the passwords apart.

Helm stores and prints its values, and teams commit them. So each password becomes a reference,
`$(PASSWORD_1)`, to an entry of a Secret. Kubernetes resolves it when a monitor starts.
"""

from __future__ import annotations

import json
from pathlib import Path

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.urls import replace_passwords
from rendezvous_raft.monitor.settings import WatchConfig
from rendezvous_raft.operations.admin.failures import OperationFailed
from rendezvous_raft.operations.admin.rules import entries_of
from rendezvous_raft.operations.admin.standalone import add_to

VALUES_FILE, PASSWORDS_FILE = "rendezvous-values.yaml", "rendezvous-passwords.env"
SECRET = "rendezvous-passwords"  # noqa: S105 - the name of a Secret
_HEAD = """\
# `rendezvous init --helm` replaces this file, so keep your own values in another one.
monitors:
"""


def write_values(monitors: Path) -> dict[str, str]:
    """Writes the values and the passwords for all that a file of monitors watches.

    Returns the change of each file.

    Raises:
        OperationFailed: A file cannot be read or written.
    """
    names: dict[str, str] = {}

    def refer(password: str) -> str:
        return f"$({names.setdefault(password, f'PASSWORD_{len(names) + 1}')})"

    def without_passwords(setting: object) -> object:
        match setting:
            case dict():
                return {key: without_passwords(value) for key, value in setting.items()}
            case list():
                return [without_passwords(value) for value in setting]
            case str():
                return replace_passwords(setting, refer)
            case _:
                return setting

    try:
        lines = [f"  passwordsSecret: {SECRET}\n", "  watch:\n"]
        for table in entries_of(inputs.read_toml(monitors), "watch"):
            watch = WatchConfig.model_validate(table).model_dump(
                mode="json", exclude_unset=True, exclude={"primary_url", "group"}
            )
            lines.append(f"    - {json.dumps(without_passwords(watch), ensure_ascii=False)}\n")
        passwords = [f"{name}={password}\n" for password, name in names.items()]
        return {
            VALUES_FILE: _replace(Path(VALUES_FILE), _HEAD + "".join(lines), 0o666),
            PASSWORDS_FILE: _replace(
                Path(PASSWORDS_FILE), f"# The Secret {SECRET}.\n" + "".join(passwords), 0o600
            ),
        }
    except (OSError, ValueError) as error:
        raise OperationFailed(
            f"{VALUES_FILE} cannot be written: {error}", effect="a part of the work may be done"
        ) from None


def _replace(file: Path, text: str, mode: int) -> str:
    if not file.exists():
        return add_to(file, text, mode=mode)
    if file.read_text(encoding="utf-8") == text:
        return "none"
    file.write_text(text, encoding="utf-8")
    return "replaced"
