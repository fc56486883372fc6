"""Revokes certificates, without ever losing an earlier revocation."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path

from rendezvous_raft.operations.admin.failures import OperationFailed
from rendezvous_raft.tls.authority import AUTHORITY_NAME, Authority

_AUTHORITY_FILE = f"{AUTHORITY_NAME}.pem"
_UNCHANGED = "no certificate was revoked"


def authority_directory(files: Sequence[Path]) -> Path:
    """Returns the directory of the first certificate if it has an authority, otherwise `certs`."""
    is_beside = files and files[0].with_name(_AUTHORITY_FILE).exists()
    return files[0].parent if is_beside else Path("certs")


def revoke(
    directory: Path, files: Sequence[Path], serials: Sequence[int], crl: Path | None = None
) -> tuple[Authority, list[int], frozenset[int]]:
    """Adds certificates to the list of the authority in `directory`, and copies it to `crl`.

    Returns:
        The authority, the serial numbers of these certificates, and all numbers in the list.

    Raises:
        OperationFailed: No certificate was revoked.
    """
    try:
        (directory / _AUTHORITY_FILE).stat()  # `open` would create an authority
        signing = Authority.open(directory)
        numbers = [*serials, *map(signing.serial_of, files)]
        if numbers and not (signing.revocation_file.exists() or (crl and crl.exists())):
            raise OperationFailed(
                f"{signing.revocation_file} is missing. A new list would let the nodes accept"
                " every certificate that was revoked earlier",
                next_step="copy the list back from a node; if none was ever revoked, begin one"
                f" with `rendezvous cert revoke --out {shlex.quote(str(directory))}`",
                effect=_UNCHANGED,
            )
        return signing, numbers, signing.revoke(numbers, crl)
    except (ValueError, OSError) as error:
        next_step = "correct the file, or name the directory of its CA with --out"
        raise OperationFailed(str(error), next_step=next_step, effect=_UNCHANGED) from None
