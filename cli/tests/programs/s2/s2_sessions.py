"""Uses S2's Python SDK, which speaks protobuf and sessions. SERVER_URL names a node."""

import asyncio
import os
from collections.abc import Awaitable
from datetime import timedelta

from s2_sdk import (
    S2,
    AppendInput,
    CommandRecord,
    Compression,
    Endpoints,
    FencingTokenMismatchError,
    ReadLimit,
    ReadUnwrittenError,
    Record,
    S2Basin,
    S2ServerError,
    S2Stream,
    SeqNum,
    SeqNumMismatchError,
    StreamConfig,
    TailOffset,
    Timeout,
    Timestamp,
    Timestamping,
    TimestampingMode,
)

URL = os.environ["SERVER_URL"]
RECORDS = 3000


async def refused(call: Awaitable[object], kind: type[S2ServerError]) -> S2ServerError:
    try:
        await call
    except kind as error:
        return error
    raise AssertionError(f"expected {kind.__name__}")


def one(body: bytes, timestamp: int | None = None) -> list[Record]:
    return [Record(body=body, timestamp=timestamp)]


async def append_and_read(stream: S2Stream) -> None:
    headers = [(b"cairnlog-key", b"k"), (b"binary", bytes(range(256)))]
    records = [Record(b"\xff\x00", headers, 1000), Record(b"late", [], 500), Record(b"", [], 3000)]
    ack = await stream.append(AppendInput(records, match_seq_num=0))
    assert (ack.start.timestamp, ack.end.seq_num, ack.end.timestamp) == (1000, 3, 3000), ack
    assert await stream.check_tail() == ack.tail

    read = (await stream.read(start=SeqNum(0))).records
    assert [(r.body, r.headers, r.timestamp) for r in read] == [(b"\xff\x00", headers, 1000), (b"late", [], 1000), (b"", [], 3000)]
    assert [r.seq_num for r in (await stream.read(start=Timestamp(1001))).records] == [2]
    assert [r.seq_num for r in (await stream.read(start=TailOffset(2), until_timestamp=3000)).records] == [1]
    await refused(stream.read(start=SeqNum(9)), ReadUnwrittenError)
    await refused(stream.append(AppendInput(one(b"x"), match_seq_num=1)), SeqNumMismatchError)


async def fence_and_trim(stream: S2Stream) -> None:
    await stream.append(AppendInput([Record(b"old"), CommandRecord.fence("writer")]))
    await refused(stream.append(AppendInput(one(b"x"), fencing_token="other")), FencingTokenMismatchError)
    await stream.append(AppendInput([Record(b"new"), CommandRecord.trim(2)], fencing_token="writer"))
    read = (await stream.read(start=SeqNum(0))).records
    assert [(r.seq_num, r.is_command_record()) for r in read] == [(2, False), (3, True)], read


def body_of(number: int) -> bytes:
    return b"%d %s" % (number, b"green tea " * (number % 200))


async def produce_and_follow(stream: S2Stream) -> None:
    async def produce() -> None:
        async with stream.producer(match_seq_num=0) as producer:
            tickets = [await producer.submit(Record(body_of(number))) for number in range(RECORDS)]
        assert [(await ticket).seq_num for ticket in tickets] == list(range(RECORDS))

    async def follow() -> None:
        bodies: list[bytes] = []
        async for batch in stream.read_session(start=SeqNum(0), limit=ReadLimit(count=RECORDS), wait=60):
            bodies.extend(record.body for record in batch.records)
        assert bodies == [body_of(number) for number in range(RECORDS)], len(bodies)

    await asyncio.gather(follow(), produce())


async def configure_and_delete(basin: S2Basin, name: str) -> None:
    required = Timestamping(mode=TimestampingMode.CLIENT_REQUIRE, uncapped=True)
    await basin.ensure_stream(name, config=StreamConfig(timestamping=required))
    config = await basin.reconfigure_stream(name, config=StreamConfig(retention_policy=3600))
    assert (config.timestamping, config.retention_policy) == (required, 3600), config
    assert await basin.get_stream_config(name) == config

    stream = basin.stream(name)
    await refused(stream.append(AppendInput(one(b"undated"))), S2ServerError)
    assert (await stream.append(AppendInput(one(b"future", 2**50)))).end.timestamp == 2**50

    assert [info.name for info in (await basin.list_streams(prefix=name)).items] == [name]
    await basin.delete_stream(name)
    assert (await refused(stream.check_tail(), S2ServerError)).status_code == 404


async def main() -> None:
    # Without both endpoints, the SDK would call S2's cloud.
    endpoints = Endpoints(account=URL, basin=URL)
    # On a busy machine, the SDK would otherwise resend appends that were stored, and fail at their condition.
    timeout = Timeout(request=timedelta(minutes=2), connection=timedelta(minutes=2))
    for compression in Compression:
        async with S2("none", endpoints=endpoints, timeout=timeout, compression=compression) as s2:
            basin = s2.basin(f"python-{compression.value}")
            for test in (append_and_read, fence_and_trim, produce_and_follow):
                await basin.create_stream(test.__name__)
                await test(basin.stream(test.__name__))
            await configure_and_delete(basin, "configured")
    print("passed")


asyncio.run(main())
