"""Adjusts the description that schemathesis loads, and the requests that it generates."""

from typing import Any

import schemathesis
from schemas import Json, close_responses

SETTINGS_PATHS = ("/v1/streams", "/v1/streams/{stream}", "/v1/basins", "/v1/basins/{basin}")
SETTINGS_FIELDS = ("config", "default_stream_config", "timestamping", "delete_on_empty")


@schemathesis.hook
def before_load_schema(context: schemathesis.HookContext, raw_schema: Json) -> None:
    close_responses(raw_schema)


@schemathesis.hook
def before_call(context: schemathesis.HookContext, case: schemathesis.Case, **options: Any) -> None:
    """Replaces each valid `wait` with 0. Otherwise a request could take 60 s."""
    if isinstance(case.query, dict) and "wait" in case.query:
        values = case.query["wait"] if isinstance(case.query["wait"], list) else [case.query["wait"]]
        if any(str(value).lstrip("+").isdecimal() for value in values):
            case.query["wait"] = 0
    if isinstance(case.body, dict) and type(case.body.get("wait")) is int and 0 < case.body["wait"] <= 30:
        case.body["wait"] = 0


@schemathesis.hook
def filter_case(context: schemathesis.HookContext, case: schemathesis.Case) -> bool:
    """Drops the spellings that the server accepts, but that the description has only in prose. `responses.py` tests them."""
    if isinstance(case.query, dict) and str(case.query.get("clamp")) in ("", "0", "1"):
        return False
    if has_array_for_group(case.body):
        return False
    return case.path not in SETTINGS_PATHS or not has_empty_settings_array(case.body)


def has_empty_settings_array(value: object) -> bool:
    if isinstance(value, dict):
        return any(has_empty_settings_array(value.get(field)) for field in SETTINGS_FIELDS)
    return value == []


def has_array_for_group(body: object) -> bool:
    """The server also reads the operation groups of a token from arrays of their fields."""
    scope = body.get("scope") if isinstance(body, dict) else None
    groups = scope.get("op_groups") if isinstance(scope, dict) else None
    return isinstance(groups, list) or (isinstance(groups, dict) and any(isinstance(group, list) for group in groups.values()))
