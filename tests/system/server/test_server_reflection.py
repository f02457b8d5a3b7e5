"""Reflection and health checks, as tools without the .proto files use them."""

import json

import grpc
import pytest
from calls import TIMEOUT
from deploy_tools import run
from google.protobuf import descriptor_pool
from harness import Server
from secured import Files

from liftbridge.proto import health_pb2
from liftbridge.proto.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

pytestmark = pytest.mark.quick

SERVICES = {
    "proto.API",
    "liftbridge.cluster.Cluster",
    "liftbridge.queue.Queue",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
}


@pytest.fixture(name="secured", scope="module")
def _secured(tmp_path_factory):
    """A server with TLS and tokens, its files, and a token that may create and publish to stream `s`."""
    directory = tmp_path_factory.mktemp("reflection")
    files = Files(directory / "files")
    files.write_policy("p, ann, s, CreateStream", "p, ann, s, RecordSubject", "p, ann, s, Publish")
    token = files.add_token("ann")
    config = files.config() | {"tls.client.authz.tokens": str(files.tokens)}
    with Server(directory / "server", config) as server:
        yield server, files, token


@pytest.fixture(name="channel")
def _channel(secured):
    server, files, _ = secured
    with grpc.secure_channel(server.address, files.anybody()) as channel:
        yield channel


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
def test_every_service_is_described_completely(channel, version):
    call = channel.stream_stream(
        f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
        ServerReflectionRequest.SerializeToString,
        ServerReflectionResponse.FromString,
    )

    def ask(**fields):
        (response,) = call(iter([ServerReflectionRequest(**fields)]), timeout=TIMEOUT)
        return response

    assert {each.name for each in ask(list_services="").list_services_response.service} == SERVICES
    for name in SERVICES:
        pool = descriptor_pool.DescriptorPool()
        files = ask(file_containing_symbol=name).file_descriptor_response
        for file in reversed(files.file_descriptor_proto):
            pool.AddSerializedFile(file)
        service = pool.FindServiceByName(name)
        assert ask(file_containing_symbol=service.methods[0].full_name).file_descriptor_response == files
        assert ask(file_by_filename=service.file.name).file_descriptor_response == files
    assert ask(file_containing_symbol="proto.Ack.Error").HasField("file_descriptor_response")
    assert ask(all_extension_numbers_of_type="proto.Ack").HasField("all_extension_numbers_response")
    assert ask().error_response.error_code == 3
    assert ask(file_containing_symbol="proto.API.Nothing").error_response.error_code == 5
    assert ask(file_by_filename="liftbridge/proto/internal.proto").error_response.error_code == 5


def test_every_service_has_a_health_status(channel):
    check = channel.unary_unary(
        "/grpc.health.v1.Health/Check",
        health_pb2.HealthCheckRequest.SerializeToString,
        health_pb2.HealthCheckResponse.FromString,
    )
    for name in ("", *SERVICES):
        response = check(health_pb2.HealthCheckRequest(service=name), timeout=TIMEOUT)
        assert response.status == response.SERVING, name


@pytest.mark.long
def test_grpcurl_calls_with_tls_and_a_token(secured):
    server, files, token = secured
    tls = "-cacert", files.directory / "ca.pem"
    assert set(run("grpcurl", *tls, server.address, "list").split()) == SERVICES
    assert "rpc Work (" in run("grpcurl", *tls, server.address, "describe")

    def call(method, **request):
        options = "-H", f"authorization: Bearer {token}", "-max-time", TIMEOUT, "-d", json.dumps(request)
        return json.loads(run("grpcurl", *tls, *options, server.address, f"proto.API/{method}"))

    call("CreateStream", name="s", subject="s")
    assert call("Publish", stream="s", value="aGk=")["ack"]["stream"] == "s"
