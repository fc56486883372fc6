"""Added routing: FitTrackee, I Hate Money and Prefect know no replica themselves.

Each function returns the application, with sessions that send some queries to a second engine.
The plain run has the same routing, and nothing here knows Rendezvous.
"""

from __future__ import annotations

import logging
import os
import threading

from sqlalchemy import create_engine

REPLICA_URL = os.environ["REPLICA_URL"]


def fittrackee():
    """Reads the replica in GET requests."""
    from fittrackee import create_app
    from flask_sqlalchemy.session import Session

    _route(Session, create_engine(REPLICA_URL), _serves_get)
    return create_app()


def ihatemoney():
    """Reads the replica in GET requests."""
    from flask_sqlalchemy import SignallingSession
    from ihatemoney.run import create_app

    _route(SignallingSession, create_engine(REPLICA_URL), _serves_get)
    _avoid_the_race_in_continuum()
    application = create_app()
    # Its migrations disable all loggers. These two print the traceback of a failed request.
    application.logger.disabled = logging.getLogger("gunicorn.error").disabled = False
    return application


def _avoid_the_race_in_continuum():
    """Works around a bug of SQLAlchemy-Continuum 1.9.0, which also occurs without Rendezvous.

    At the end of a transaction, Continuum deletes the entries of all closed connections from a
    dictionary. That raises an error if another thread ends its transaction at the same time. So
    each thread gets its own dictionaries. No exception is caught, and no thread waits.
    """
    from sqlalchemy_continuum import VersioningManager

    own = threading.local()
    VersioningManager.units_of_work = property(lambda _: vars(own).setdefault("units", {}))
    VersioningManager.session_connection_map = property(lambda _: vars(own).setdefault("map", {}))


def prefect():
    """Reads the replica in sessions for which Prefect begins no transaction."""
    from prefect.server.api.server import create_app
    from sqlalchemy.ext.asyncio import create_async_engine
    from sqlalchemy.orm import Session, SessionTransactionOrigin

    def only_reads(session):
        transaction = session.get_transaction()
        return transaction is None or transaction.origin is SessionTransactionOrigin.AUTOBEGIN

    replica = create_async_engine(REPLICA_URL.replace("://", "+asyncpg://"))
    _route(Session, replica.sync_engine, only_reads)
    return create_app()


def _route(session_class, replica, may_use_replica):
    if os.environ["PRIMARY_URL"] == REPLICA_URL:  # The run has no replica.
        return
    original = session_class.get_bind

    def get_bind(session, mapper=None, clause=None, **_):
        if getattr(clause, "is_select", False) and may_use_replica(session):
            return replica
        return original(session, mapper=mapper, clause=clause)

    session_class.get_bind = get_bind


def _serves_get(_session):
    import flask

    return flask.has_request_context() and flask.request.method == "GET"
