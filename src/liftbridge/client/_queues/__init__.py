"""The worker side of work queues. proto/queue.proto defines the protocol.

`methods` implements `Client.queue` and `Client.work`. For `work`, a `supervisor` manages the `runners` that
call the handler. Both methods take `jobs` from a `fetcher`, which keeps a call to each partition's leader
(`calls`) and the state of the jobs held there (`holdings`). `credit` decides how many jobs to prefetch, and
`leases` extends leases while the event loop is blocked. `delays` builds the headers for delayed jobs.
"""
