"""Delivers published messages to the leaders of their partitions, on this server or another one.

A *lane* is this server's ordered path to one partition, and a *part* is a group of messages that it sends
together, in their stored form. The messages never reach Python: `native/wire/lanes.pxi` sends them, and
`part_receiver.pxi` stores them.

`handlers.py` builds the handlers of the publish RPCs: `inline.py` and `unary.py` for single requests, and
`streaming.py` for streams of them. They share `calls.py`, and `waits.py` waits for whatever stops a call.
`ack_inboxes.py` checks the inboxes that clients choose, `publishers.py` reports who publishes, and
`own_messages.py` publishes to the internal streams.

`supervisor.py` tells the lanes where their leaders are and when to retry, and `transport.py` connects them to
other servers, within the windows of `pacing.py`. `admission.py` queues the calls whose lane is full,
`producers.py` looks up which messages of a producer are already stored, and `overtaking.py` keeps the order
with messages in NATS.
"""
