"""The Python client still has the public names and the parameters of the last release."""

import json
import os
import subprocess
import sys

import released

# Prints the parameters of each public function, class and method. Other names have none.
LIST_NAMES = """
import importlib, inspect, json

def parameters(value):
    return list(inspect.signature(value).parameters) if inspect.isfunction(value) else []

names = {}
for module in map(importlib.import_module, ["liftbridge.client", "liftbridge.client.sync"]):
    for name in module.__all__:
        value = getattr(module, name)
        names[f"{module.__name__}.{name}"] = parameters(value)
        for member in dir(value) if inspect.isclass(value) else ():
            if member == "__init__" or not member.startswith("_"):
                names[f"{module.__name__}.{name}.{member}"] = parameters(getattr(value, member, None))
print(json.dumps(names))
"""


def public_names(environment):
    command = [sys.executable, "-c", LIST_NAMES]
    names = json.loads(subprocess.check_output(command, env={**os.environ, **environment}))
    return {*names, *(f"{name}({parameter})" for name in names for parameter in names[name])}


def test_no_name_or_parameter_of_the_last_release_is_gone():
    before = public_names(released.environment(released.LATEST))
    assert "liftbridge.client.Client.publish(value)" in before
    # Programs get a publisher from `Client.publisher`, and the manual never showed its constructor.
    assert before - public_names({}) == {"liftbridge.client.Publisher.__init__(key_warnings)"}
