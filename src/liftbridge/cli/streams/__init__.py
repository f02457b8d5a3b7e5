"""The commands `stream` and `top`."""
