"""The worker's side of work queues (docs/guides/queues.md). proto/queue.proto has the rules that it keeps.

`methods` has `Client.queue` and `Client.work`, `working` runs handlers, and `sync` has both without `await`.
They take `jobs` from an `intake`. It has one of `calls` to the leader of each partition, with the `holdings`
of the worker there. `credit` decides how many jobs it asks for, and `leases` has the thread that stands in
for a blocked event loop. `delays` has the headers for publishers.
"""
