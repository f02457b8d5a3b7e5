"""What all commands share: parsing, connecting, output and exit statuses."""
