"""Makes each call for basins in S2's Python SDK. SERVER_URL names a node."""

import asyncio
import os
from collections.abc import Awaitable
from datetime import timedelta

from s2_sdk import (
    S2,
    AppendInput,
    BasinConfig,
    Endpoints,
    EnsureStatus,
    Record,
    S2ServerError,
    StreamConfig,
    Timeout,
)

URL = os.environ["SERVER_URL"]
NAME = "python-shop"


async def error_code(request: Awaitable[object]) -> str:
    try:
        await request
    except S2ServerError as error:
        return error.code
    raise AssertionError("the request has succeeded")


async def create_and_configure(s2: S2) -> None:
    one_hour = BasinConfig(default_stream_config=StreamConfig(retention_policy=3600))
    assert (await s2.create_basin(NAME, config=one_hour)).name == NAME
    assert await error_code(s2.create_basin(NAME)) == "resource_already_exists"
    config = await s2.reconfigure_basin(NAME, config=BasinConfig(create_stream_on_append=True))
    assert await s2.get_basin_config(NAME) == config
    assert (await s2.ensure_basin(NAME, config=config)).status is EnsureStatus.CONFIG_UNCHANGED

    assert (await s2.ensure_basin(f"{NAME}-2")).status is EnsureStatus.CREATED
    page = await s2.list_basins(prefix=NAME, limit=1)
    assert [basin.name for basin in page.items] == [NAME] and page.has_more


async def create_streams_on_append(s2: S2) -> None:
    basin = s2.basin(NAME)
    batch = AppendInput(records=[Record(body=b"a pear")])
    await basin.stream("eu/cart").append(batch)
    assert (await basin.get_stream_config("eu/cart")).retention_policy == 3600

    async with basin.stream("us/cart").append_session(stream_config=StreamConfig(retention_policy=60)) as session:
        await (await session.submit(batch))
    assert (await basin.get_stream_config("us/cart")).retention_policy == 60


async def main() -> None:
    # Without both endpoints, the SDK would call S2's cloud.
    endpoints = Endpoints(account=URL, basin=URL)
    # On a busy machine, the SDK would otherwise resend a creation that was stored.
    timeout = Timeout(request=timedelta(minutes=2), connection=timedelta(minutes=2))
    async with S2("none", endpoints=endpoints, timeout=timeout) as s2:
        await create_and_configure(s2)
        await create_streams_on_append(s2)
        await s2.delete_basin(NAME)
        assert await error_code(s2.get_basin_config(NAME)) == "basin_not_found"
        assert not (await s2.basin(NAME).list_streams()).items
    print("passed")


asyncio.run(main())
