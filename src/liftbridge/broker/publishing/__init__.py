"""Takes the messages of this server's gRPC clients to their leaders, and those of other servers to its own.

The messages themselves stay in `native/wire`, whose `lanes.pxi` sends them and whose `intake.pxi` stores
them. `supervisor.py` tells the lanes where their leaders are and when to retry, `transport.py` connects them
to other servers, `admission.py` limits what is in flight, and `producers.py` finds what a producer has
stored.
"""
