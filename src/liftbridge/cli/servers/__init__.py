"""Commands that start or prepare servers, the console and the simulator."""
