"""Lets any server serve any call, by forwarding it to the server that is responsible.

A handler raises `WrongServerError` (`errors.py`) when another server has to serve its call. If the handler
runs through the `RpcForwarder` (`forwarder.py`), the call is then repeated at that server and the responses
are relayed. `upstreams.py` manages the connections, `callers.py` passes on the client's identity, and
`redirects.py` decides which clients are redirected instead. `go_subscriptions.py` protects go-liftbridge
subscriptions when a server stops.
"""

LEADER_OF = "liftbridge-leader-of"
"""Call metadata for a `FetchMetadata` about one stream. It names a partition, and the call is forwarded to
that partition's leader. This is needed because a server knows only the offsets of its own replicas."""
