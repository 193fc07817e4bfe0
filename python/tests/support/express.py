"""A double of S3 Express: an HTTPS proxy that answers for one bucket's own host, in front of moto.

By Amazon's API reference such a bucket wants the token of a session with each request, takes no
MD5 with an object, and lists only prefixes that end with a slash.
"""

import http.client
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

BUCKET = "gpt--use1-az4--x-s3"
HOST = f"{BUCKET}.s3express-use1-az4.us-east-1.amazonaws.com"

SESSION = b"""<CreateSessionResult><Credentials>
<SessionToken>of-the-session</SessionToken><SecretAccessKey>s</SecretAccessKey>
<AccessKeyId>k</AccessKeyId><Expiration>2100-01-01T00:00:00Z</Expiration>
</Credentials></CreateSessionResult>"""

CERTIFY = f"""
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
$new -subj /CN=authority -keyout ca.key -out ca.pem
$new -subj /CN=store -keyout store.key -out store.pem -CA ca.pem -CAkey ca.key \
    -addext subjectAltName=DNS:{HOST} -addext basicConstraints=CA:FALSE
"""


class Express(ThreadingHTTPServer):
    """Keeps its objects in `bucket` of the server at `upstream`, and connects to nothing else."""

    def __init__(self, upstream, bucket, place):
        super().__init__(("127.0.0.1", 0), Handler)
        subprocess.run(["sh", "-ec", CERTIFY], cwd=place, check=True, capture_output=True)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(place / "store.pem", place / "store.key")
        self.upstream, self.bucket = urlsplit(upstream).netloc, bucket
        self.passed, self.refused = [], []
        self.options = {
            "proxy_url": f"http://127.0.0.1:{self.server_port}",
            "aws_ca_bundle": str(place / "ca.pem"),
            "aws_access_key_id": "key",
            "aws_secret_access_key": "secret",
            "aws_region": "us-east-1",
        }
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_CONNECT(self):
        self.send_response(200)
        self.end_headers()
        with self.server.tls.wrap_socket(self.connection, server_side=True) as inside:
            Handler(inside, self.client_address, self.server)
        self.close_connection = True

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        query = parse_qs(urlsplit(self.path).query, keep_blank_values=True)
        if "session" in query:
            self.answer(200, {}, SESSION)
        elif (
            self.headers.get("x-amz-s3session-token") != "of-the-session"
            or (self.command == "PUT" and "content-md5" in self.headers)
            or not query.get("prefix", ["/"])[0].endswith("/")
        ):
            self.server.refused.append(self.requestline)
            self.answer(400, {}, b"<Error><Code>InvalidRequest</Code></Error>")
        else:
            self.pass_on(body)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET

    def pass_on(self, body):
        self.server.passed.append((self.path, self.headers["x-amz-content-sha256"]))
        del self.headers["host"]
        store = http.client.HTTPConnection(self.server.upstream)
        store.request(self.command, f"/{self.server.bucket}{self.path}", body, dict(self.headers))
        got = store.getresponse()
        self.answer(got.status, {name.lower(): text for name, text in got.getheaders()}, got.read())
        store.close()

    def answer(self, status, headers, body):
        self.send_response_only(status)
        for name, text in ({"content-length": len(body)} | headers).items():
            self.send_header(name, str(text))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass
