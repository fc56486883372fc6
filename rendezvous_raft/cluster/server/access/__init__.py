"""Who may do what: roles, revocation, quotas and the audit log. See `DESIGN.md`."""
