"""Consumer groups on this server. Their members and assignments are metadata (`core/metadata`)."""
