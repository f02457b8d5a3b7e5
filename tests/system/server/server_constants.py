"""Changes module constants in a server under test, so that tests need not wait for long intervals."""


def constants(module: str, **values: float) -> str:
    """Return code for `Server(prepare=...)` that sets existing constants of `liftbridge.broker.MODULE`."""
    lines = [f"import liftbridge.broker.{module} as module"]
    lines += [f"module.{name}; module.{name} = {value!r}" for name, value in values.items()]
    return "\n".join(lines) + "\n"
