"""Publishing single messages and pipelines of messages."""
