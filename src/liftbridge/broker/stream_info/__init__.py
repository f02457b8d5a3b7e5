"""What any server can tell about streams: their metadata, settings, offsets and inventories."""
