"""Instruments redis-py, synchronous and asyncio."""

from __future__ import annotations

from rendezvous_raft.instrument.redis.commands import BLOCKING, COUNTED, KEYS, WRITES
from rendezvous_raft.instrument.redis.instrumentor import RedisInstrumentor
from rendezvous_raft.instrument.rule_types.redis import RedisRule

__all__ = ["BLOCKING", "COUNTED", "KEYS", "WRITES", "RedisInstrumentor", "RedisRule"]
