"""A repository server as far as `huggingface_hub` needs one to upload small files."""

from __future__ import annotations

import base64
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


class Hub:
    """Keeps the files of all repositories, and what was asked."""

    def __init__(self) -> None:
        self.repositories: dict[str, dict[str, bytes]] = {}
        self.created: list[dict[str, Any]] = []
        self.refuses = False
        self.hangs = False
        hub = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if hub.hangs:
                    time.sleep(60)
                self.answer(*hub.get(self.path))

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                self.answer(*hub.post(self.path, body))

            def answer(self, status: int, value: object) -> None:
                body = json.dumps(value).encode()
                self.send_response(status)
                self.send_header("content-type", "application/json")
                self.send_header("content-length", str(len(body)))
                if status == 404:
                    self.send_header("x-error-code", "RepoNotFound")
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()

    def get(self, path: str) -> tuple[int, object]:
        name = "/".join(path.split("?")[0].split("/")[3:5])
        if name not in self.repositories:
            return 404, {"error": "Repository not found"}
        files = self.repositories[name]
        if "/tree/" in path:
            return 200, [
                {"type": "file", "path": file, "size": len(text), "oid": "0"}
                for file, text in files.items()
            ]
        siblings = [{"rfilename": file} for file in files]
        return 200, {"id": name, "sha": "0" * 40, "siblings": siblings}

    def post(self, path: str, body: bytes) -> tuple[int, object]:
        if self.refuses:
            return 403, {"error": "You don't have the rights"}
        if path == "/api/repos/create":
            request = json.loads(body)
            name = f"{request['organization']}/{request['name']}"
            self.created.append(request)
            self.repositories[name] = {}
            return 200, {"url": f"{self.url}/{name}"}
        name = "/".join(path.split("/")[3:5])
        if "/preupload/" in path:
            files = json.loads(body)["files"]
            known = {"uploadMode": "regular", "shouldIgnore": False, "oid": None}
            return 200, {"files": [{"path": file["path"], **known} for file in files]}
        if "/commit/" in path:
            for line in map(json.loads, body.splitlines()):
                value = line["value"]
                if line["key"] == "file":
                    content = base64.b64decode(value["content"])
                    self.repositories[name][value["path"]] = content
                elif line["key"] == "deletedFile":
                    del self.repositories[name][value["path"]]
            return 200, {"commitUrl": f"{self.url}/{name}/commit/0", "commitOid": "0" * 40}
        return 404, {"error": path}
