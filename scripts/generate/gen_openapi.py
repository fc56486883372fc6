#!/usr/bin/env python3
"""Writes the OpenAPI document of the JSON API from `proto/`, with the comments of the protos.

`--check` writes nothing and fails if the document is out of date. The usual generators are plugins
in Go, and need HTTP annotations in the protos, which every gRPC client would then have to import.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gen_protos import ROOT, install_tools
from google.protobuf import descriptor_pb2 as pb
from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor

from rendezvous_raft.cluster.server.api.json_api import METHODS, OPENAPI_FILE
from rendezvous_raft.cluster.server.api.metadata_service import DESCRIPTOR
from rendezvous_raft.cluster.server.api.rpcs import IDEMPOTENCY_KEY
from rendezvous_raft.protocol.limits import ID_ALPHABET, ID_BYTES_MAX

Schema = dict[str, Any]
INTRODUCTION = (
    "The unary methods of rendezvous.v1.MetadataService, in the JSON mapping of protobuf."
    " Integers of 64 bits are strings. Descriptions use the names of the protos, such as"
    " `request_id` for `requestId`; a request may use either. With TLS, each call needs a client"
    " certificate."
)
ID = {"type": "string", "pattern": f"^{ID_ALPHABET}*$", "maxLength": ID_BYTES_MAX}
ID_FIELDS = {"request_id", "branch_id", "parent_branch_id", "required_branches"}
UINT64 = {"type": "string", "format": "uint64", "pattern": "^[0-9]{1,20}$"}
SCALARS: dict[int | str, Schema] = {
    FieldDescriptor.TYPE_STRING: {"type": "string"},
    FieldDescriptor.TYPE_BYTES: {"type": "string", "format": "byte"},
    FieldDescriptor.TYPE_BOOL: {"type": "boolean"},
    FieldDescriptor.TYPE_INT32: {"type": "integer", "format": "int32"},
    FieldDescriptor.TYPE_UINT32: {"type": "integer", "format": "int64", "minimum": 0},
    FieldDescriptor.TYPE_UINT64: UINT64,
    FieldDescriptor.TYPE_FIXED64: UINT64,
    "google.protobuf.Timestamp": {"type": "string", "format": "date-time"},
    "google.protobuf.Duration": {"type": "string", "pattern": r"^-?[0-9]+(\.[0-9]{1,9})?s$"},
}
"""By the type of a field, or the name of its message."""


def read_comments() -> dict[str, str]:
    """Returns the comment of each definition by its full name. Generated code has none."""
    python, tools = install_tools()
    with tempfile.TemporaryDirectory() as scratch:
        target = Path(scratch) / "descriptors"
        command = [python, "-m", "grpc_tools.protoc", f"-I{ROOT / 'proto'}"]
        command += [f"-I{tools / 'grpc_tools' / '_proto'}", f"--descriptor_set_out={target}"]
        command += ["--include_imports", "--include_source_info", DESCRIPTOR.file.name]
        subprocess.run(command, check=True, env={**os.environ, "PYTHONPATH": str(tools)})
        files = pb.FileDescriptorSet.FromString(target.read_bytes()).file
    return dict(pair for file in files for pair in comments_of(file))


def comments_of(file: pb.FileDescriptorProto) -> Iterator[tuple[str, str]]:
    """A path in a file consists of pairs: the number of a repeated field, and an index into it."""
    for location in file.source_code_info.location:
        if location.leading_comments and len(location.path) % 2 == 0:
            definition: Any = file
            names = [file.package]
            for number, index in zip(location.path[::2], location.path[1::2], strict=True):
                field = definition.DESCRIPTOR.fields_by_number[number]
                definition = getattr(definition, field.name)[index]
                names.append(definition.name)
            yield ".".join(names), " ".join(location.leading_comments.split())


class Schemas:
    """Collects the schemas of the messages and enums that the methods use."""

    def __init__(self, comments: dict[str, str]) -> None:
        self.by_name: dict[str, Schema] = {}
        self._comments = comments

    def content(self, message: Descriptor) -> Schema:
        """Returns the content of a request or a response."""
        return {"application/json": {"schema": self._refer(message)}}

    def _refer(self, kind: Any) -> Schema:
        if kind.full_name in SCALARS:
            return SCALARS[kind.full_name]
        if kind.name not in self.by_name:
            schema = self.by_name[kind.name] = {"description": self._comments[kind.full_name]}
            schema |= self._enum(kind) if isinstance(kind, EnumDescriptor) else self._message(kind)
        return {"$ref": f"#/components/schemas/{kind.name}"}

    def _enum(self, enum: EnumDescriptor) -> Schema:
        names = [value.name for value in enum.values]
        lines = [f"- `{name}`: {self._comments[f'{enum.full_name}.{name}']}" for name in names]
        description = "\n".join([self._comments[enum.full_name], "", *lines])
        return {"description": description, "type": "string", "enum": names}

    def _message(self, message: Descriptor) -> Schema:
        properties = {
            field.json_name: {"description": self._comments[field.full_name], **self._field(field)}
            for field in message.fields
        }
        return {"type": "object", "properties": properties}

    def _field(self, field: Any) -> Schema:
        kind = field.message_type or field.enum_type
        if field.message_type and kind.GetOptions().map_entry:
            values = self._field(kind.fields_by_name["value"])
            return {"type": "object", "additionalProperties": values}
        one = self._refer(kind) if kind else ID if field.name in ID_FIELDS else SCALARS[field.type]
        return {"type": "array", "items": one} if field.is_repeated else one


def document() -> str:
    """Returns the document."""
    comments = read_comments()
    schemas, paths = Schemas(comments), {}
    failure = {
        "description": "The call has failed. `retryable` says whether to repeat it.",
        "content": schemas.content(DESCRIPTOR.file.message_types_by_name["Failure"]),
    }
    key = {
        "name": IDEMPOTENCY_KEY,
        "in": "header",
        "description": "Makes every attempt of a call choose the same values for its empty ids.",
        "schema": {"type": "string"},
    }
    for path, method in METHODS.items():
        success = {"description": "Success.", "content": schemas.content(method.output_type)}
        paths[path] = {
            "post": {
                "operationId": method.name,
                "description": comments[method.full_name],
                "parameters": [key] if method.name.startswith("Register") else [],
                "requestBody": {"required": True, "content": schemas.content(method.input_type)},
                "responses": {"200": success, "default": failure},
            }
        }
    whole = {
        "openapi": "3.1.0",
        "info": {"title": "Rendezvous", "version": "v1", "description": INTRODUCTION},
        "paths": paths,
        "components": {"schemas": dict(sorted(schemas.by_name.items()))},
    }
    return json.dumps(whole, indent=1) + "\n"


def main() -> int:
    """Runs the command line. Returns the exit status: 1 if `--check` found a difference."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="compare, and write nothing")
    checks = parser.parse_args().check
    if not checks:
        OPENAPI_FILE.write_text(document())
    elif OPENAPI_FILE.read_text() != document():
        print(f"out of date, run scripts/format: {OPENAPI_FILE.name}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
