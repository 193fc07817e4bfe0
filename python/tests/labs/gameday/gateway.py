"""A proxy in front of the S3 server, which is slow, busy or down when a file says so.

    python gateway.py ADDRESS PORT SERVER_PORT MODE_FILE
    python gateway.py ADDRESS PORT rename OLD_PREFIX NEW_PREFIX

The second form moves objects, as `aws s3 mv --recursive` does.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "support"))

from servers import BUCKET, KEY, SECRET

#: For each connection, in the mode "slow".
SLOW_BYTES_PER_SECOND = 200_000

_SLOW_DOWN = b"<Error><Code>SlowDown</Code><Message>Reduce your request rate.</Message></Error>"
_BUSY = b"HTTP/1.1 503 Slow Down\r\nconnection: close\r\ncontent-length: %d\r\n\r\n%s"


async def serve(address: str, port: int, server_port: int, mode_file: Path) -> None:
    async def pump(
        source: asyncio.StreamReader, sink: asyncio.StreamWriter, client: asyncio.StreamWriter
    ) -> None:
        with contextlib.suppress(OSError), contextlib.closing(sink):
            while data := await source.read(1 << 18):
                match mode_file.read_text():
                    case "down":
                        client.transport.abort()
                        return
                    case "busy" if sink is not client:
                        client.write(_BUSY % (len(_SLOW_DOWN), _SLOW_DOWN))
                        return
                    case "slow":
                        await asyncio.sleep(len(data) / SLOW_BYTES_PER_SECOND)
                sink.write(data)
                await sink.drain()

    async def connect(requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        answers, server = await asyncio.open_connection(address, server_port)
        await asyncio.gather(pump(requests, server, client), pump(answers, client, client))

    async with await asyncio.start_server(connect, address, port) as listener:
        print("ready", flush=True)
        await listener.serve_forever()


def rename(endpoint: str, old: str, new: str) -> None:
    import boto3

    keys = {"aws_access_key_id": KEY, "aws_secret_access_key": SECRET}
    bucket = boto3.resource("s3", "us-east-1", endpoint_url=endpoint, **keys).Bucket(BUCKET)
    for found in list(bucket.objects.filter(Prefix=old)):
        bucket.put_object(Key=new + found.key.removeprefix(old), Body=found.get()["Body"].read())
        found.delete()


if __name__ == "__main__":
    match sys.argv[1:]:
        case [address, port, "rename", old, new]:
            rename(f"http://{address}:{port}", old, new)
        case [address, port, server_port, mode_file]:
            asyncio.run(serve(address, int(port), int(server_port), Path(mode_file)))
        case _:
            sys.exit(__doc__)
