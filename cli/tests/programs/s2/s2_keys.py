"""Reads the stream with holes of s2-keys.test.mjs with S2's Python SDK. SERVER_URL names a node."""

import asyncio
import os
from datetime import timedelta

from s2_sdk import S2, Endpoints, ReadLimit, SeqNum, TailOffset, Timeout

URL = os.environ["SERVER_URL"]
KEPT = [0, 1500, 1501, 2999]


async def main() -> None:
    endpoints = Endpoints(account=URL, basin=URL)
    timeout = Timeout(request=timedelta(minutes=2), connection=timedelta(minutes=2))
    async with S2("none", endpoints=endpoints, timeout=timeout) as s2:
        basin = s2.basin("last-values")
        await basin.get_stream_config("prices")
        stream = basin.stream("prices")
        for start in (SeqNum(7), TailOffset(3)):
            records = (await stream.read(start=start)).records
            assert [record.seq_num for record in records] == KEPT[1:], records
        for count in (2, 9):
            session = stream.read_session(start=SeqNum(0), limit=ReadLimit(count=count))
            found = [(record.seq_num, int(record.body)) async for batch in session for record in batch.records]
            assert found == [(number, number) for number in KEPT[:count]], found
    print("passed")


asyncio.run(main())
