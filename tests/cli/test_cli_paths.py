"""Every argument that names a path expands `~`, which shells leave in `--flag=~/name`."""

import argparse
import importlib

import pytest

from liftbridge.cli.commands import COMMANDS, module_of


def path_arguments(parser):
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for each in action.choices.values():
                yield from path_arguments(each)
        elif action.metavar in ("FILE", "DIR", "DIRECTORY", "PATH") or action.dest.split("_")[-1] in (
            "file",
            "dir",
        ):
            yield parser.prog, action


@pytest.mark.parametrize("command", COMMANDS)
def test_paths_of_a_command_are_expanded(command, monkeypatch):
    monkeypatch.setenv("HOME", "/home/ann")
    for program, action in path_arguments(importlib.import_module(module_of(command)).parser()):
        assert action.type and str(action.type("~/name")) == "/home/ann/name", f"{program}: {action.dest}"


@pytest.mark.parametrize("output", ["-", "./-", "s3://bucket/nightly/"])
def test_other_values_stay_as_they_are(output):
    parser = importlib.import_module(module_of("backup")).parser()
    assert parser.parse_args(["orders", "-o", output]).output == output
