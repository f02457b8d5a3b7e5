"""Lets any server serve any call, by forwarding it to the server that is responsible.

A handler raises `NotResponsibleError` (`errors.py`) when another server has to answer. If the servicer runs
it through the `Forwarder` (`forwarder.py`), that then makes the same call at the other server and relays the
responses. `upstreams.py` has the connections for this, `callers.py` carries the identity of the client, and
`redirects.py` decides which clients are sent to the other server instead. `go_subscriptions.py` protects
the subscriptions of go-liftbridge when a server stops.
"""

LEADER_OF = "liftbridge-leader-of"
"""Metadata of a `FetchMetadata` call about one stream. It names a partition whose leader has to answer,
because each server reports the offsets of its own replicas."""
