"""The servers on which the applications run."""

from __future__ import annotations

import pytest


@pytest.fixture
async def postgres(tmp_path_factory):
    # The quick tests load this file too, and have no drivers.
    from installations import Postgres

    from chaos.metering.counting_postgres import CountingPostgres
    from rendezvous_raft.lab.stores.geo import GeoStoreError
    from rendezvous_raft.lab.stores.sql import find_postgres

    try:
        find_postgres("postgres")
    except GeoStoreError as error:
        pytest.skip(str(error))
    directory = tmp_path_factory.mktemp("postgres")
    async with CountingPostgres(directory, one_way_s=0) as store:
        yield Postgres(store, directory)
