"""The served description leaves its response schemas open, so that generated clients tolerate additions. The tests close them, so that an
undocumented field or error code fails.
"""

from collections.abc import Iterator
from typing import Any

Json = dict[str, Any]


def objects_in(value: Any, description: Json) -> Iterator[Json]:
    """Yields all JSON objects in a part of the description, and in the components that it refers to."""
    if isinstance(value, list):
        for item in value:
            yield from objects_in(item, description)
    elif isinstance(value, dict):
        yield value
        if "$ref" in value:
            _, _, kind, name = value["$ref"].split("/")
            yield from objects_in(description["components"][kind][name], description)
        yield from objects_in(list(value.values()), description)


def response_schemas(description: Json) -> list[Json]:
    """Returns the schemas of all response bodies, and the schemas nested in them."""
    responses = [item["responses"] for item in objects_in(description["paths"], description) if "operationId" in item]
    bodies = [item["content"] for item in objects_in(responses, description) if "content" in item]
    return list(objects_in(bodies, description))


def close_responses(description: Json) -> None:
    for schema in response_schemas(description):
        if "properties" in schema:
            schema.setdefault("additionalProperties", False)
        if "x-extensible-enum" in schema:
            schema["enum"] = schema.pop("x-extensible-enum")
    description["components"]["schemas"]["Mismatch"]["maxProperties"] = 2
