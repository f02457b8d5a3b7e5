"""The libraries as packages: their own checks, their committed stubs, and their READMEs."""

import subprocess

import client_builds
import pytest
from calls import read_all
from harness import Server
from sdk_drivers import built_languages
from servers import metadata


@built_languages
def test_linters_and_unit_tests_pass(language):
    client_builds.check_library(language)


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
@pytest.mark.parametrize("language", ["go", "typescript"])  # Maven generates those of Java in each build
def test_committed_stubs_match_the_proto_files(language, tmp_path):
    assert client_builds.regenerated_stubs(language, tmp_path) == [], f"run sdk/{language}/generate.sh"


@built_languages
def test_program_of_the_readme_runs_as_printed_in_an_empty_project(language, tmp_path):
    project, commands = client_builds.readme_project(language)
    assert "127.0.0.1:9292" in commands
    with Server(tmp_path / "server", {"cursors.stream.partitions": 1}) as server:
        script = commands.replace("127.0.0.1:9292", server.address)
        subprocess.run(["bash", "-ec", script], cwd=project, stdin=subprocess.DEVNULL, check=True)
        api = server.api()
        streams = [each for each in metadata(api).streamMetadata if each.name != "__cursors"]
        assert any(read_all(api, each.name, partition) for each in streams for partition in each.partitions)
