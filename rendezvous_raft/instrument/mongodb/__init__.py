"""Instruments pymongo, synchronous and asyncio."""

from __future__ import annotations

from rendezvous_raft.instrument.mongodb.instrumentor import MongoDbInstrumentor

__all__ = ["MongoDbInstrumentor"]
