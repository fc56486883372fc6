"""The cookie names that browsers have stored, and that later releases must therefore keep."""

from __future__ import annotations

import hmac

from rendezvous_raft.propagation.cookie import NAME


def backup_name(secret):
    """Returns the name of the second cookie that an application with this secret sets."""
    return f"{NAME}-{hmac.digest(secret.encode(), b'rendezvous-backup-1', 'sha256')[:4].hex()}"
