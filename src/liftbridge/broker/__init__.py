"""The server. `app.py` starts and stops its services, each of which is in the `service.py` of its package.

ARCHITECTURE.md lists the packages. Each imports only those listed after it. The other modules in this
directory are shared by all packages.

Commands and tools use only a declared part of the server, which pyproject.toml lists: its configuration,
`foreground.py` to run it, and `offline` to open its data directory.
"""
