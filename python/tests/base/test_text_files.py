"""Each text file that users provide works with a byte order mark, as Windows tools write it."""

import http.server
import json
import os
import signal
import ssl
import subprocess
import threading
import urllib.parse

import pytest
from agents import Agent
from express import CERTIFY, HOST
from folder_jobs import tierkeep as command
from tokens import Cluster

import tierkeep


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    """A folder with a CA, a certificate for 127.0.0.1, and the keys of a cluster's tokens."""
    cluster = Cluster(folder := tmp_path_factory.mktemp("text") / "keys")
    (folder / "token").write_text(cluster.token("team", "trainer"))
    script = CERTIFY.replace(f"DNS:{HOST}", "IP:127.0.0.1")
    subprocess.run(["sh", "-ec", script], cwd=folder, check=True, capture_output=True)
    return folder


@pytest.fixture
def store(keys, monkeypatch):
    """An empty bucket and a service for tokens, over TLS. It records each request's credentials."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            server.seen.append(self.headers["Authorization"])
            self.answer("<Result></Result>")

        def do_POST(self):
            form = urllib.parse.parse_qs(self.rfile.read(int(self.headers["Content-Length"])))
            token = form[b"subject_token"][0].decode()
            self.answer(json.dumps({"access_token": token, "expires_in": 3600}))

        def answer(self, text):
            self.send_response(200)
            self.send_header("Content-Length", str(len(text.encode())))
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, *_):
            pass

    for name in [name for name in os.environ if name.startswith(("AWS_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(keys / "store.pem", keys / "store.key")
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.seen, server.url = [], f"https://127.0.0.1:{server.server_port}"
        for name in ("AWS_METADATA_ENDPOINT", "AWS_ENDPOINT_URL", "GOOGLE_BASE_URL"):
            monkeypatch.setenv(name, server.url)
        for name in ("GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP"):
            monkeypatch.setenv(name, f"127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


def credentials(store, scheme, **options):
    assert tierkeep.latest_step(f"{scheme}://bucket/gpt", storage_options=options) is None
    return store.seen[-1]


def agent_files(write, keys, **_):
    settings = {
        "gossip": "127.0.0.1:9178",
        "labels": "room=Größe",
        "cluster_key": write("k" * 16 + "\r\n"),
        "tls_cert": write((keys / "store.pem").read_text()),
        "tls_key": write((keys / "store.key").read_text()),
        "tls_ca": write((keys / "ca.pem").read_text()),
    }
    config = write("".join(f'{key} = "{value}"\r\n' for key, value in settings.items()))
    check = ("agent", "--check-config", "--json", "--node=a", f"--config={config}")
    assert json.loads(command(*check))["labels"]["value"] == "room=Größe"
    assert "has 15 bytes" in command(*check, f"--cluster-key={write('k' * 15)}", code=2)


def tenant_files(write, keys, ram, tmp_path, monkeypatch, **_):
    (disk := tmp_path / "disk").mkdir(0o700)
    key_set = write((keys / "keys.json").read_text())
    agent = Agent(ram, "--identity=kubernetes", f"--disk-dir={disk}", f"--token-keys={key_set}")
    try:
        monkeypatch.setenv("TIERKEEP_AGENT", str(agent.socket))
        monkeypatch.setenv("TIERKEEP_TOKEN_FILE", write((keys / "token").read_text()))
        with tierkeep.Checkpointer(tmp_path / "run") as ckpt:
            ckpt.save(1, {"step": 1}).wait("ram")
            assert "team/trainer" in command("status", "--agent", agent.socket)
    finally:
        agent.stop(signal.SIGKILL)


def aws_files(write, keys, store, **_):
    files = {
        "aws_config_file": "[default]\r\nregion = eu-north-1\r\n",
        "aws_shared_credentials_file": "[default]\naws_access_key_id=KEY\naws_secret_access_key=s",
        "aws_ca_bundle": (keys / "ca.pem").read_text(),
    }
    signed = credentials(store, "s3", **{option: write(text) for option, text in files.items()})
    assert "Credential=KEY/" in signed and "/eu-north-1/" in signed


def google_files(write, keys, store, **_):
    def authorization(option, content):
        options = {option: write(json.dumps(content)), "allow_invalid_certificates": "true"}
        return credentials(store, "gs", **options)

    key = {"type": "service_account", "private_key": (keys / "key.pem").read_text()}
    key |= {"private_key_id": "1", "client_email": "trainer@example.com"}
    for option in ("google_service_account", "google_application_credentials"):
        assert authorization(option, key).startswith("Bearer ey")
    federated = {"type": "external_account", "audience": "pool", "subject_token_type": "jwt"}
    federated |= {"token_url": store.url, "credential_source": {"file": write("mine\r\n")}}
    assert authorization("google_application_credentials", federated) == "Bearer mine"


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("use", [agent_files, tenant_files, aws_files, google_files])
def test_file_with_a_byte_order_mark_is_read(
    use, encoding, keys, store, ram, tmp_path, monkeypatch
):
    def write(text):
        path = tmp_path / f"file-{len(os.listdir(tmp_path))}"
        path.write_bytes(f"\ufeff{text}".encode(encoding))
        return str(path)

    use(write, keys, store=store, ram=ram, tmp_path=tmp_path, monkeypatch=monkeypatch)


def test_settings_in_a_code_page_are_refused_but_a_key_may_be_any_bytes(tmp_path):
    (file := tmp_path / "file").write_bytes('node = "a"\nlabels = "room=Größe"'.encode("cp1252"))
    check = ("agent", "--check-config")
    assert "line 2 is not UTF-8" in command(*check, f"--config={file}", code=2)
    command(*check, "--gossip=127.0.0.1:9178", "--node=a", "--insecure", f"--cluster-key={file}")
