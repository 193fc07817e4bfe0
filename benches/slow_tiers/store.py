"""A minimal S3 server in memory, which a `Remote` controls: `store.py ADDRESS PORT`.

A real server on the same cores would be a slow tier even without a limit.
"""

from __future__ import annotations

import re
import sys
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

from remote import serve


class Store(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, address: str, port: int) -> None:
        super().__init__((address, port), Handler)
        self.objects: dict[str, bytes] = {}
        self.written: dict[str, str] = {}
        self.parts: dict[str, dict[int, bytes]] = {}
        self.requests: list[str] = []
        self.lock = threading.Lock()

    def take_requests(self) -> Counter[str]:
        """Counts the requests since the last call, by kind."""
        requests, self.requests = self.requests, []
        return Counter(requests)

    def put(self, key: str, data: bytes) -> None:
        self.objects[key] = data
        self.written[key] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())

    def listing(self, prefix: str, has_delimiter: bool) -> str:
        entries = set()
        for key in (key for key in self.objects if key.startswith(prefix)):
            folder, slash, _ = key.removeprefix(prefix).partition("/")
            if slash and has_delimiter:
                entries.add(f"<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
            else:
                entries.add(
                    f"<Contents><Key>{key}</Key><Size>{len(self.objects[key])}</Size>"
                    f"<LastModified>{self.written[key]}</LastModified></Contents>"
                )
        return "".join(sorted(entries))


def xml(content: str) -> bytes:
    return f"<Result>{content}</Result>".encode()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Store

    def log_message(self, *_: object) -> None:
        pass

    def respond(self) -> None:
        url = urlsplit(self.path)
        key = unquote(url.path).removeprefix("/bucket/")
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        kind = "LIST" if "list-type" in query else "DELETE" if "delete" in query else self.command
        with self.server.lock:
            self.server.requests.append(kind)
            code, data = self.execute(kind, key, query, body)
        headers = {"ETag": '"1"', "Last-Modified": self.date_time_string()}
        if code == 200 and (span := re.match(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))):
            first, last = int(span[1]), min(int(span[2]), len(data) - 1)
            headers["Content-Range"] = f"bytes {first}-{last}/{len(data)}"
            code, data = 206, data[first : last + 1]
        self.send_response(code)
        for name, value in (headers | {"Content-Length": str(len(data))}).items():
            self.send_header(name, value)
        self.end_headers()
        if kind != "HEAD":
            self.wfile.write(data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond

    def execute(self, kind: str, key: str, query: dict[str, str], body: bytes) -> tuple[int, bytes]:
        store = self.server
        if "uploads" in query:
            return 200, xml("<UploadId>1</UploadId><IsTruncated>false</IsTruncated>")
        match kind:
            case "LIST":
                return 200, xml(store.listing(query.get("prefix", ""), "delimiter" in query))
            case "PUT" if "partNumber" in query:
                store.parts.setdefault(key, {})[int(query["partNumber"])] = body
            case "PUT" if "If-None-Match" in self.headers and key in store.objects:
                return 412, xml("<Code>PreconditionFailed</Code>")
            case "PUT":
                store.put(key, body)
            case "POST":
                store.put(key, b"".join(part for _, part in sorted(store.parts.pop(key).items())))
                return 200, xml("<ETag>1</ETag>")
            case "DELETE" if "uploadId" in query:
                store.parts.pop(key, None)
            case "DELETE":
                keys = re.findall("<Key>(.*?)</Key>", body.decode()) or [key]
                for name in keys:
                    store.objects.pop(name, None)
                return 200, xml("".join(f"<Deleted><Key>{name}</Key></Deleted>" for name in keys))
            case _ if key in store.objects:
                return 200, store.objects[key]
            case _:
                return 404, xml("<Code>NoSuchKey</Code>")
        return 200, b""


if __name__ == "__main__":
    server = Store(sys.argv[1], int(sys.argv[2]))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    serve(server)
