"""The example "orders" of each language builds and runs. tests/system/sdk covers the faults."""

import subprocess

import client_builds
import pytest
from servers import NO_FAILOVER, Servers, until

ORDERS = [(f"customer-{number % 7}", "eu" if number % 2 else "us", f"item-{number}") for number in range(20)]


@pytest.fixture(name="servers", scope="module")
def _servers(tmp_path_factory):
    """The examples ask for two in-sync replicas."""
    config = {"cursors.stream.partitions": 1} | NO_FAILOVER
    with Servers(tmp_path_factory.mktemp("examples"), 2, config) as servers:
        yield servers


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
@pytest.mark.parametrize("language", client_builds.LANGUAGES)
def test_example_publishes_reads_bills_and_ships_orders(language, servers, tmp_path):
    def printed(verb):
        lines = output.read_text().split("\n")[:-1]
        return {line.split()[1] for line in lines if line.startswith(f"{verb} ")}

    expected = {verb: {item for _, _, item in ORDERS} for verb in ("published", "billed", "shipped")}
    expected["read"] = {item for _, region, item in ORDERS if region == "eu"}
    command = [*client_builds.orders_command(language), servers[0].address, f"orders-{language}"]
    output = tmp_path / "output"
    with (
        output.open("w") as file,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, stderr=file, text=True) as process,
    ):
        try:
            process.stdin.write("".join(" ".join(each) + "\n" for each in ORDERS))
            process.stdin.flush()
            until(
                lambda: {verb: printed(verb) for verb in expected} == expected,
                120,
                alive=lambda: process.poll() is None,
                describe=output.read_text,
            )
        finally:
            process.kill()
