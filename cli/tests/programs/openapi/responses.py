"""Provokes the documented responses of a server, and validates each against the OpenAPI description that the server serves.

Usage: responses.py URL TOKEN. The server must have no streams, and the token must have all permissions.
"""

import copy
import re
import sys
import time
from typing import Any
from urllib.parse import quote

import requests
import schemathesis
import yaml
from openapi_spec_validator import validate
from schemas import close_responses, response_schemas
from schemathesis.specs.openapi import checks

URL, TOKEN = sys.argv[1:]
SERVED = yaml.safe_load(requests.get(f"{URL}/openapi.yaml", timeout=60).text)
CLOSED = copy.deepcopy(SERVED)
close_responses(CLOSED)
API = schemathesis.openapi.from_dict(CLOSED)
CHECKS = [
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_headers_conformance,
    checks.response_schema_conformance,
]
# Every operation must reach each of these statuses that it documents. The others need a failure, or are left to the fuzzer.
REQUIRED_STATUSES = {"200", "201", "202", "204", "401", "404", "406", "409", "412", "415", "416"}
RECORDS = [{"body": "a plum"}, {"body": "a pear"}]
METHODS = ["get", "put", "post", "patch", "delete"]
OPERATIONS = {
    operation["operationId"]: (path, method, operation)
    for path, item in API.raw_schema["paths"].items()
    for method, operation in item.items()
    if method in METHODS
}

reached: set[tuple[str, str]] = set()


def call(operation: str, status: int, name: str = "", headers: dict[str, str] | None = None, **request: Any) -> Any:
    """Sends a request that must get this status, and validates the response. Returns its JSON, or else its text."""
    path, method, _ = OPERATIONS[operation]
    case = API[path][method].Case(
        path_parameters={parameter: quote(name, safe="") for parameter in re.findall(r"{(\w+)}", path)} or None,
        headers={"Authorization": f"Bearer {TOKEN}", **(headers or {})},
        **request,
    )
    response = case.call(base_url=URL)
    assert response.status_code == status, f"{operation} {name} {request}: {response.status_code} {response.text}"
    case.validate_response(response, checks=CHECKS)
    reached.add((operation, str(status)))
    return response.json() if response.headers.get("content-type") == ["application/json"] else response.text


def durable_streams(method: str, stream: str, headers: dict[str, str], body: bytes = b"") -> None:
    """Prepares a state that the JSON API cannot produce."""
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "text/plain", **headers}
    requests.request(method, f"{URL}/v1/stream/{stream}", headers=headers, data=body, timeout=60).raise_for_status()


def check_that_only_the_tests_close_responses() -> None:
    for schema in response_schemas(SERVED):
        assert schema.get("additionalProperties", True) and not {"enum", "maxProperties"} & schema.keys(), f"a closed response: {schema}"
    error = CLOSED["components"]["schemas"]["Error"]
    assert error["additionalProperties"] is False and "authn" in error["properties"]["code"]["enum"]


def manage_streams() -> None:
    one_day = {"retention_policy": {"age": 86400}}
    call("createStream", 201, body={"stream": "shop/cart", "config": one_day})
    call("createStream", 409, body={"stream": "shop/cart"})
    call("ensureStream", 200, "shop/cart")
    call("ensureStream", 200, "shop/cart", body={})
    call("ensureStream", 201, "old")
    assert call("listStreams", 200, query={"limit": 1})["has_more"]
    assert call("listStreams", 200, headers={"s2-basin": "shop"})["streams"][0]["name"] == "cart"
    call("getStreamConfig", 200, "old")
    call("updateStreamConfig", 200, "old", body=one_day)
    call("deleteStream", 202, "old")
    for operation in ["getStreamConfig", "updateStreamConfig", "deleteStream", "read", "getTail"]:
        call(operation, 404, "old")


def manage_basins() -> None:
    config = {"create_stream_on_append": True, "default_stream_config": {"delete_on_empty": {"min_age_secs": 60}}}
    call("createBasin", 201, body={"basin": "web-shop"})
    call("createBasin", 409, body={"basin": "web-shop"})
    call("ensureBasin", 200, "web-shop", body={"config": config})
    call("ensureBasin", 201, "warehouse")
    assert call("listBasins", 200, query={"limit": 1})["has_more"]
    assert call("getBasinConfig", 200, "web-shop")["create_stream_on_append"]
    call("updateBasinConfig", 200, "web-shop", body={"default_stream_config": []})
    call("append", 400, "web-shop/cart", {"s2-stream-config": "{"}, body={"records": RECORDS})
    call("deleteBasin", 202, "web-shop")
    for operation in ["getBasinConfig", "updateBasinConfig", "deleteBasin"]:
        call(operation, 404, "web-shop")


def append_and_read() -> None:
    call("append", 200, "shop/cart", body={"records": RECORDS})
    call("append", 412, "shop/cart", body={"records": RECORDS, "match_seq_num": 0})
    call("append", 404, "missing", body={"records": RECORDS})
    call("getTail", 200, "shop/cart")
    call("read", 416, "shop/cart")
    assert len(call("read", 200, "shop/cart", query={"seq_num": 0})["records"]) == 2
    assert len(call("readPrefix", 200, query={"prefix": "shop/"})["records"]) == 2

    accept, query = {"Accept": "text/event-stream"}, {"seq_num": 0, "count": 2}
    events = call("read", 200, "shop/cart", accept, query=query)
    resume = {**accept, "Last-Event-ID": events.split("\nid: ")[1].split("\n")[0]}
    call("read", 204, "shop/cart", resume, query=query)
    call("ensureStream", 201, "another")
    call("read", 410, "another", resume, query=query)

    durable_streams("PUT", "closed", {"Stream-Closed": "true"}, b"x" * (1 << 20))
    call("append", 409, "closed", body={"records": RECORDS})
    call("appendAtomically", 409, body=[{"stream": "closed", "records": RECORDS}])
    assert call("read", 422, "closed", query={"seq_num": 0})["next_seq_num"] == 1

    durable_streams("PUT", "source", {})
    durable_streams("PUT", "branch", {"Stream-Forked-From": "/v1/stream/source"})
    call("deleteStream", 202, "source")
    call("createStream", 410, body={"stream": "source"})
    for operation in ["ensureStream", "getStreamConfig", "updateStreamConfig", "deleteStream", "getTail"]:
        call(operation, 410, "source")


def use_whole_records() -> None:
    config = {"storage_class": "express", "timestamping": {"mode": "client-require"}, "delete_on_empty": {"min_age_secs": 3600}}
    call("ensureStream", 201, "whole", body=config)
    assert call("getStreamConfig", 200, "whole")["delete_on_empty"] == {"min_age_secs": 3600}
    fence = {"headers": [["", "fence"]], "timestamp": 1, "body": "writer"}
    tombstone = {"headers": [["cairnlog-key", "k"]], "timestamp": 2, "tombstone": True}
    call("append", 200, "whole", body={"records": [fence, tombstone]})
    assert call("append", 412, "whole", body={"records": [tombstone], "fencing_token": ""}) == {"fencing_token_mismatch": "writer"}
    assert call("read", 200, "whole", query={"timestamp": 2})["records"] == [{**tombstone, "seq_num": 1, "body": ""}]


def use_whole_records_at_the_log_routes() -> None:
    record = {"key": "k", "headers": [["h", "v"], ["h", None]], "timestamp": 2, "tombstone": True}
    part = {"stream": "keyed", "create": True, "records": [record]}
    call("appendAtomically", 200, body=[{**part, "fencing_token": ""}])
    assert call("appendAtomically", 412, body=[{**part, "fencing_token": "writer"}]) == {"stream": "keyed", "fencing_token_mismatch": ""}
    stored = {**record, "seq_num": 0, "client_timestamp": 2, "body": ""}
    assert call("claim", 200, body={"consumer": "mailer", "stream": "keyed"})["records"] == [stored]
    assert call("readPrefix", 200, query={"prefix": "keyed"})["records"] == [{**stored, "stream": "keyed"}]


def use_other_spellings() -> None:
    headers = {"Authorization": f"Bearer {TOKEN}"}
    for clamp, status in {"clamp=1": 200, "clamp=0": 416, "clamp=": 416, "clamp": 416, "clamp=2": 400}.items():
        response = requests.get(f"{URL}/v1/streams/shop%2Fcart/records?seq_num=9&count=0&{clamp}", headers=headers, timeout=60)
        assert response.status_code == status, f"{clamp}: {response.status_code} {response.text}"

    call("createStream", 201, body={"stream": "php/1", "config": []})
    call("ensureStream", 201, "php/2", body=[])
    call("updateStreamConfig", 200, "php/2", body={"retention_policy": {"age": 60}, "timestamping": [], "delete_on_empty": []})
    call("updateStreamConfig", 422, "php/2", body=[None])
    assert call("updateStreamConfig", 200, "php/2", body=[])["retention_policy"] == {"age": 60}


def share_work() -> None:
    order = {"stream": "orders/1", "create": True, "match_seq_num": 0, "records": RECORDS}
    call("appendAtomically", 200, body=[order])
    assert "seq_num_mismatch" in call("appendAtomically", 412, body=[order])
    call("appendAtomically", 404, body=[{"stream": "missing", "records": RECORDS}])

    call("claim", 404, body={"consumer": "mailer", "stream": "missing"})
    commit = call("claim", 200, body={"consumer": "mailer", "prefix": "orders/"})["commit"]
    call("claim", 200, body={"renew": commit})
    call("appendAtomically", 200, body=[commit, {"stream": "mails", "create": True, "records": RECORDS}])
    call("claim", 412, body={"renew": commit})
    assert "position_mismatch" in call("appendAtomically", 412, body=[commit])
    assert call("appendAtomically", 412, body=[{**commit, "stream": "mails"}])["id_mismatch"]
    assert call("appendAtomically", 412, body=[{**commit, "stream": "missing"}])["id_mismatch"] is None


def claim_after_retention() -> None:
    call("appendAtomically", 200, body=[{"stream": "short", "create": True, "records": RECORDS}])
    call("updateStreamConfig", 200, "short", body={"retention_policy": {"age": 1}})
    deadline = time.monotonic() + 60
    while call("listStreams", 200, query={"prefix": "short"})["streams"][0]["first_seq_num"] < 2:
        assert time.monotonic() < deadline, "the records did not expire"
        time.sleep(0.1)
    call("updateStreamConfig", 200, "short", body={"retention_policy": None})
    call("append", 200, "short", body={"records": RECORDS})
    assert call("claim", 200, body={"consumer": "mailer", "stream": "short"})["missing"] == {"from": 0, "to": 2}


def issue_tokens() -> None:
    request = {"id": "user/1", "scope": {"basins": {"exact": "shop"}, "streams": {"prefix": ""}, "op_groups": {"stream": {"read": True}}}}
    issued = {"Authorization": f"Bearer {call('issueToken', 201, body=request)['access_token']}"}
    call("issueToken", 409, body=request)
    assert call("listTokens", 200)["access_tokens"][0]["scope"] == request["scope"]
    call("getTail", 200, "shop/cart", issued)
    call("listTokens", 403, headers=issued)
    call("revokeToken", 204, "user/1")
    call("revokeToken", 404, "user/1")


def call_every_operation() -> None:
    for operation, (path, _, _) in OPERATIONS.items():
        if path.startswith("/v1/"):
            call(operation, 401, "another", {"Authorization": "Bearer unknown"})
            call(operation, 406, "another", {"Accept": "application/grpc+proto"})
            call(operation, 415, "another", {"Content-Type": "s2s/json"})
        else:
            call(operation, 200, headers={"Authorization": ""})


validate(SERVED)
check_that_only_the_tests_close_responses()
manage_streams()
append_and_read()
use_whole_records()
use_whole_records_at_the_log_routes()
use_other_spellings()
share_work()
claim_after_retention()
manage_basins()
issue_tokens()
call_every_operation()

documented = {(name, status) for name, (_, _, operation) in OPERATIONS.items() for status in operation["responses"]}
missed = {(name, status) for name, status in documented - reached if status in REQUIRED_STATUSES}
assert not missed, f"no request got these documented responses: {sorted(missed)}"
