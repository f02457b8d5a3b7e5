"""Maps a port to another one: `port_mapping.py FROM-HOST FROM-PORT TO-HOST TO-PORT`.

It prints a line when it listens, and one for each connection.
"""

import asyncio
import sys


async def pump(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()
    writer.close()


async def main(host, port, to_host, to_port):
    async def connected(reader, writer):
        print("connected", flush=True)
        inner = await asyncio.open_connection(to_host, to_port)
        await asyncio.gather(pump(reader, inner[1]), pump(inner[0], writer), return_exceptions=True)

    server = await asyncio.start_server(connected, host, port)
    print("listening", flush=True)
    await server.serve_forever()


asyncio.run(main(*sys.argv[1:]))
