"""Message classes and methods of the etcd v3 API, for example `messages.PutRequest(key=b"/a")`.

The API is declared in `proto/*.proto`. `scripts/compile_proto.py` compiles those files into a committed descriptor set,
from which this module builds the classes at import time. Unlike generated `_pb2` modules, a descriptor set is not tied
to a version of the protobuf package. It is loaded into a private pool, so an application can also import an etcd client
that registers the same names in the default pool.
"""

from __future__ import annotations

from importlib import resources
from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.message import DecodeError


class Method(NamedTuple):
    """A gRPC method: its request and response classes, and whether each direction is a stream."""

    request: Any
    response: Any
    is_client_streaming: bool
    is_server_streaming: bool

    def decode(self, data: bytes) -> Any:
        """Parse a request. Raises ValueError if it is malformed."""
        try:
            return self.request.FromString(data)
        except DecodeError as error:
            raise ValueError(str(error)) from None


def _load_descriptors() -> tuple[dict[str, Any], dict[str, Method]]:
    """Return the message classes by unqualified name, and the methods by path."""
    data = (resources.files("danube_raft.etcd.api.proto") / "descriptors.binpb").read_bytes()
    pool = descriptor_pool.DescriptorPool()
    classes: dict[str, Any] = {}
    methods: dict[str, Method] = {}

    for file in FileDescriptorSet.FromString(data).file:
        pool.Add(file)
        for name, descriptor in pool.FindFileByName(file.name).message_types_by_name.items():
            assert name not in classes, f"message {name} is declared in two packages"
            classes[name] = message_factory.GetMessageClass(descriptor)

        for service in file.service:
            for method in service.method:
                methods[f"/{file.package}.{service.name}/{method.name}"] = Method(
                    classes[method.input_type.rpartition(".")[2]],
                    classes[method.output_type.rpartition(".")[2]],
                    method.client_streaming,
                    method.server_streaming,
                )
    return classes, methods


_message_classes, _methods = _load_descriptors()
globals().update(_message_classes)
METHODS: Final = _methods
"""Every method by its gRPC path, such as `/etcdserverpb.KV/Put`."""


def __getattr__(name: str) -> Any:
    """Let type checkers accept the message classes, which exist only at run time."""
    raise AttributeError(name)
