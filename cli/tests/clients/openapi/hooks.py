"""Adjusts the requests that schemathesis generates, so that a run takes seconds."""

from typing import Any

import schemathesis


@schemathesis.hook
def before_call(context: schemathesis.HookContext, case: schemathesis.Case, **options: Any) -> None:
    """Replaces each valid `wait` with 0. Otherwise a request could take 30 s."""
    if isinstance(case.query, dict) and "wait" in case.query:
        values = case.query["wait"] if isinstance(case.query["wait"], list) else [case.query["wait"]]
        if any(str(value).lstrip("+").isdecimal() for value in values):
            case.query["wait"] = 0
    if isinstance(case.body, dict) and type(case.body.get("wait")) is int and 0 < case.body["wait"] <= 30:
        case.body["wait"] = 0
