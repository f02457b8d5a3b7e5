"""The server. `app.py` starts and stops its services, each of which is in the `service.py` of its package.

ARCHITECTURE.md lists the packages. Each imports only those listed after it. The other modules in this
directory are shared by all packages.
"""
