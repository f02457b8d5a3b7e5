"""The messages that gRPC calls publish through NATS. `intake` receives messages, and `copies` sends copies.

`publisher.py` sends the messages, and `direct_paths.py` knows which leaders get theirs without NATS.
"""
