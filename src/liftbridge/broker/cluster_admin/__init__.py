"""The requests of operators that change leaders (`leaders.py`), replicas (`moves.py`) and `brokers.py`.

An operator can call any server. That server builds an operation from the current metadata and commits it like
any other (`metadata/controller.py`). If a change needs further operations, the controller proposes them on
its own (`core/metadata/controller_decisions.py`), even after a controller failover. A call can therefore be
cancelled or repeated at any time. The handlers raise MetadataError if they refuse a request, with the code
INTERNAL if there is no controller.

Invariant: a server that may lack committed messages becomes a leader only if the operator asks for an unclean
election, or accepts the loss when removing a server.
"""
