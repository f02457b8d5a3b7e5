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
    # Programs get these objects from a client. The manual never showed their constructors, and these methods
    # were for the client's own use. The changelog lists them.
    gone = {name.removeprefix("liftbridge.client.") for name in before - public_names({})}
    internal = {
        "Consumer.__init__",
        "Consumer.join",
        "Consumer.begun",
        "Consumer.run",
        "PublishFuture.settle",
    }
    # The constructor of a compiled class has no signature to compare.
    internal |= {"PublishFuture.__init__", "sync.PublishFuture.__init__"}
    assert {name for name in gone if name.partition("(")[0] not in internal} == {
        "Publisher.__init__(key_warnings)"
    }
