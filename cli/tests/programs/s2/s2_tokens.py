"""Issues, uses and revokes a token with S2's Python SDK. SERVER_URL names a node, and ISSUER is a token with all permissions."""

import asyncio
import os
from datetime import UTC, datetime, timedelta

from s2_sdk import (
    S2,
    AccessTokenScope,
    AppendInput,
    Endpoints,
    ExactMatch,
    OperationGroupPermissions,
    Permission,
    PrefixMatch,
    Record,
    S2ServerError,
    SeqNum,
    Timeout,
)

URL = os.environ["SERVER_URL"]


def connect(token: str) -> S2:
    """The timeouts allow for a busy machine."""
    minute = timedelta(seconds=60)
    return S2(token, endpoints=Endpoints(account=URL, basin=URL), timeout=Timeout(request=minute, connection=minute))


async def main() -> None:
    async with connect(os.environ["ISSUER"]) as application:
        await application.basin("python-chat").create_stream("ada/inbox")
        inbox = application.basin("python-chat").stream("ada/inbox")
        await inbox.append(AppendInput([Record(b"hello")]))
        groups = OperationGroupPermissions(stream=Permission.READ)
        scope = AccessTokenScope(basins=ExactMatch("python-chat"), streams=PrefixMatch("ada/"), op_groups=groups)
        expiry = datetime.now(UTC) + timedelta(minutes=30)
        token = await application.issue_access_token("user/ada", scope=scope, expires_at=expiry, auto_prefix_streams=True)
        (listed,) = (await application.list_access_tokens(prefix="user/")).items
        assert (listed.id, listed.scope.streams) == ("user/ada", PrefixMatch("ada/"))
        assert listed.expires_at and abs(listed.expires_at - expiry) < timedelta(seconds=1)

        bodies = []
        async with connect(token) as user:
            try:
                async for batch in user.basin("python-chat").stream("inbox").read_session(start=SeqNum(0)):
                    bodies += [record.body for record in batch.records]
                    if batch.records:
                        await application.revoke_access_token("user/ada")
                        await inbox.append(AppendInput([Record(b"secret")]))
            except S2ServerError as error:
                assert (error.status_code, bodies) == (401, [b"hello"]), (error, bodies)
                print("passed")


asyncio.run(main())
