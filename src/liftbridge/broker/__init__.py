"""The server. `app.py` starts and stops its services, each of which is in the `service.py` of its package.

ARCHITECTURE.md lists the packages. Each imports only those below it. The other modules here are shared.
"""
