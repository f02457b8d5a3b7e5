"""gRPC server reflection: describes the services to tools such as grpcurl and Postman.

It serves the published .proto files and nothing about the cluster, so it requires no permissions. The
services between servers are not listed.

Tests: tests/system/server/test_server_reflection.py.
"""

from collections.abc import AsyncIterator, Iterator
from functools import cache

from google.protobuf.descriptor import Descriptor, FileDescriptor

from liftbridge.proto import (
    api_pb2,
    cluster_pb2,
    health_pb2,
    queue_pb2,
    reflection_grpc,
    reflection_pb2,
    reflection_v1alpha_grpc,
    reflection_v1alpha_pb2,
)
from liftbridge.proto.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from .errors import StatusCode
from .request import RpcRequest

_FILES: dict[str, FileDescriptor] = {
    module.DESCRIPTOR.name: module.DESCRIPTOR
    for module in (api_pb2, cluster_pb2, queue_pb2, health_pb2, reflection_pb2, reflection_v1alpha_pb2)
}

SERVICES = tuple(service.full_name for file in _FILES.values() for service in file.services_by_name.values())
"""The full names of all services for clients and operators."""


class ReflectionServicer(reflection_grpc.ServerReflectionServicer):
    """The service grpc.reflection.v1.ServerReflection."""

    async def ServerReflectionInfo(  # noqa: N802
        self, input_messages: AsyncIterator[ServerReflectionRequest], request: RpcRequest
    ) -> AsyncIterator[ServerReflectionResponse]:
        async for query in input_messages:
            yield _respond(query)


class AlphaReflectionServicer(reflection_v1alpha_grpc.ServerReflectionServicer):
    """The reflection service under its older name, grpc.reflection.v1alpha.ServerReflection."""

    ServerReflectionInfo = ReflectionServicer.ServerReflectionInfo  # type: ignore[assignment]


def _respond(request: ServerReflectionRequest) -> ServerReflectionResponse:
    response = ServerReflectionResponse(valid_host=request.host, original_request=request)
    match request.WhichOneof("message_request"):
        case "list_services":
            for name in SERVICES:
                response.list_services_response.service.add(name=name)
        case "file_by_filename" if file := _FILES.get(request.file_by_filename):
            response.file_descriptor_response.file_descriptor_proto.extend(_with_imports(file))
        case "file_containing_symbol" if file := _symbols().get(request.file_containing_symbol):
            response.file_descriptor_response.file_descriptor_proto.extend(_with_imports(file))
        case "all_extension_numbers_of_type" if request.all_extension_numbers_of_type in _symbols():
            # The files declare no extensions.
            response.all_extension_numbers_response.base_type_name = request.all_extension_numbers_of_type
        case None:
            response.error_response.error_code = StatusCode.INVALID_ARGUMENT.value
            response.error_response.error_message = "the request asks for nothing"
        case _:
            response.error_response.error_code = StatusCode.NOT_FOUND.value
            response.error_response.error_message = "this server has no such file, symbol or extension"
    return response


def _with_imports(file: FileDescriptor) -> Iterator[bytes]:
    yield file.serialized_pb
    for imported in file.dependencies:
        yield from _with_imports(imported)


@cache
def _symbols() -> dict[str, FileDescriptor]:
    """Return the file that declares each service, method, message, field and enum, by full name."""
    return {name: file for file in _FILES.values() for name in _names_in_file(file)}


def _names_in_file(file: FileDescriptor) -> Iterator[str]:
    for service in file.services_by_name.values():
        yield service.full_name
        yield from (method.full_name for method in service.methods)
    yield from (each.full_name for each in file.enum_types_by_name.values())
    for message in file.message_types_by_name.values():
        yield from _names_in_message(message)


def _names_in_message(message: Descriptor) -> Iterator[str]:
    yield message.full_name
    yield from (field.full_name for field in message.fields)
    yield from (enum.full_name for enum in message.enum_types)
    for nested in message.nested_types:
        yield from _names_in_message(nested)
