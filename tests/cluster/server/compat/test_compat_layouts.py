"""Both layouts in which clients of the original register branches of several datastores."""

from __future__ import annotations

import grpc.aio
import pytest

from rendezvous_raft import AsyncClient


def field(number, *parts):
    """Encodes a field of less than 16 KiB, without the help of our protos."""
    content = b"".join(part.encode() if isinstance(part, str) else part for part in parts)
    high, low = divmod(len(content), 128)
    return bytes([number << 3 | 2, *([low | 128, high] if high else [low])]) + content


LONG = "p" * 128  # the bytes of its length are not valid UTF-8
POSTS = field(4, field(1, "posts"), field(2, "eu"), field(2, "us"))
SHARED = field(2, "a") + field(3, "eu")
CONTEXT = field(5, field(1, field(1, "n1"), b"\x10\xc8\x01"))
LAYOUTS = [
    (POSTS + field(4, field(1, "media"), field(2, "us")), ["media//us", "posts//eu,us"]),
    (POSTS + CONTEXT, ["posts//eu,us"]),
    (field(4, field(1, LONG), field(2, "eu")), [f"{LONG}//eu"]),
    (SHARED + CONTEXT, ["a//eu"]),
    (SHARED + field(4, "t"), ["a/t/eu"]),
    (SHARED + field(4, ""), ["a//eu"]),
    (SHARED + field(4, "hi"), ["a/hi/eu"]),  # "hi" is also a valid message
    (field(5, field(1, "hi"), field(2, "t"), field(3, "us")), ["hi/t/us"]),
]


@pytest.mark.parametrize("method", ["RegisterBranches2", "RegisterBranchesDatastores"])
async def test_each_layout_registers_its_branches(server, method):
    address = server.compat_addresses["compat_words23_address"]
    async with (
        grpc.aio.insecure_channel(address) as channel,
        AsyncClient(server.grpc_address) as client,
    ):
        register = channel.unary_unary(f"/rendezvous.ClientService/{method}")
        for number, (fields, expected) in enumerate(LAYOUTS):
            await register(field(1, f"r{number}") + fields, timeout=30)
            request = await client.describe_request(f"r{number}")
            assert expected == sorted(
                f"{branch.service}/{branch.tag}/{','.join(one.region for one in branch.regions)}"
                for branch in request.branches
            )
        for without_regions in (field(4, field(1, "a")), SHARED + field(5, field(1, "hi"))):
            with pytest.raises(grpc.aio.AioRpcError, match="Invalid datastores arguments"):
                await register(field(1, "r") + without_regions, timeout=30)
