"""moto stands in for DynamoDB and S3, on loopback."""

from __future__ import annotations

from contextlib import closing
from http.client import HTTPConnection

import pytest


@pytest.fixture
def moto_place(monkeypatch):
    """The arguments of `boto3.client` for an empty account."""
    from moto.server import ThreadedMotoServer

    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "test")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setattr("boto3.DEFAULT_SESSION", None)  # it keeps the keys of earlier tests
    server = ThreadedMotoServer("127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    yield {"endpoint_url": f"http://{host}:{port}", "region_name": "us-east-1"}
    with closing(HTTPConnection(host, port)) as connection:
        connection.request("POST", "/moto-api/reset")
        connection.getresponse().read()
    server.stop()
