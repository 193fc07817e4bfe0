"""Settings of a bucket as people type them, and AWS files compared with botocore."""

import http.server
import os
import re
import textwrap
import threading

import pytest

import tierkeep


@pytest.fixture
def store(monkeypatch, tmp_path, ram):
    """An empty store that records the headers of each request."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            server.seen.append(self.headers)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"<Result><Blobs></Blobs></Result>")

        def do_PUT(self):
            self.do_GET()

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.seen, server.url = [], f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "GOOGLE_"))]:
            monkeypatch.delenv(name)
        for name in ("config", "credentials"):
            (tmp_path / name).touch()
        for name, value in {
            "AWS_ENDPOINT_URL": server.url,
            "AWS_METADATA_ENDPOINT": server.url,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": tmp_path / "config",
            "AWS_SHARED_CREDENTIALS_FILE": tmp_path / "credentials",
        }.items():
            monkeypatch.setenv(name, str(value))
        yield server
        server.shutdown()


def variables(url):
    return {
        "AWS_ENDPOINT_URL": url,
        "AWS_REGION": "eu-west-1",
        "AWS_ACCESS_KEY_ID": "KEY",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_SESSION_TOKEN": "token",
        "GOOGLE_BASE_URL": url,
        "GOOGLE_BEARER_TOKEN": "token",
        "AZURE_STORAGE_ENDPOINT": url,
        "AZURE_STORAGE_ACCOUNT_NAME": "account",
        "AZURE_STORAGE_TOKEN": "token",
    }


def first_request(store, scheme):
    options = {"allow_http": "true"}
    assert tierkeep.latest_step(f"{scheme}://bucket/gpt", storage_options=options) is None
    return store.seen[0]


def signer(headers):
    key, region = re.search(r"Credential=(.*?)/\d+/(.*?)/", headers["Authorization"]).groups()
    return key, region, headers["x-amz-security-token"]


def test_disabled_metadata_service_is_not_asked_for_missing_keys(store):
    with pytest.raises(tierkeep.TierkeepError, match=r"keys are missing.*METADATA_DISABLED"):
        first_request(store, "s3")
    assert store.seen == []


@pytest.mark.sample(2)
@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
@pytest.mark.parametrize("form", ["{}\n", " {} ", "{}\r\n"])
def test_white_space_around_values_is_removed(store, monkeypatch, scheme, form):
    for name, value in variables(store.url).items():
        monkeypatch.setenv(name, form.format(value))
    headers = first_request(store, scheme)
    if scheme == "s3":
        assert signer(headers) == ("KEY", "eu-west-1", "token")
    else:
        assert headers["Authorization"] == "Bearer token"


@pytest.mark.parametrize(
    ("scheme", "name", "value"),
    [
        ("s3", "AWS_ENDPOINT_URL", "{host}"),
        ("s3", "AWS_ENDPOINT_URL", "http://{host}/a b"),
        ("s3", "AWS_SESSION_TOKEN", "very\nsecret"),
        ("s3", "AWS_REGION", "Europe (Ireland)"),
        ("gs", "GOOGLE_BASE_URL", "{host}"),
        ("gs", "GOOGLE_BEARER_TOKEN", "very\nsecret"),
        ("az", "AZURE_STORAGE_ENDPOINT", "{host}"),
    ],
)
def test_error_names_an_invalid_bucket_setting_without_leaking_its_value(
    store, monkeypatch, scheme, name, value
):
    value = value.format(host=store.url.removeprefix("http://"))
    for pair in {**variables(store.url), name: value}.items():
        monkeypatch.setenv(*pair)
    with pytest.raises(tierkeep.InvalidError, match=name) as caught:
        first_request(store, scheme)
    assert "secret" not in str(caught.value)
    assert not store.seen


CONFIG = "[profile lab]\ns3 =\n  max_queue_size = 1\nregion = eu-central-1\n"
KEYS = "[lab]\naws_access_key_id = KEY\naws_secret_access_key = a:b=\n"
OLD_KEYS = "aws_access_key_id = OLD\naws_secret_access_key = old\naws_session_token = old\n"
PROCESS = """credential_process = echo '{"Version":1,"AccessKeyId":"P","SecretAccessKey":"s"}'\n"""
FILES = {
    "colons": (CONFIG.replace("region =", "region:"), KEYS.replace(" =", ":")),
    "indented": (textwrap.indent(CONFIG, "  "), textwrap.indent(KEYS, "\t")),
    "single quotes": (CONFIG.replace("lab", "'lab'"), KEYS),
    "security token": (CONFIG, KEYS + "aws_security_token = token\n"),
    "inherited region": ("[DEFAULT]\nregion = eu-north-1\n[profile lab]\n", KEYS),
    "keys in both files": (CONFIG + OLD_KEYS, KEYS),
    "process and keys": (CONFIG + OLD_KEYS + PROCESS, ""),
    "carriage returns": (CONFIG.replace("\n", "\r"), KEYS.replace("\n", "\r")),
}


@pytest.mark.sample(1)
@pytest.mark.system
@pytest.mark.parametrize("form", FILES)
def test_aws_files_give_the_same_key_and_region_as_in_botocore(store, monkeypatch, tmp_path, form):
    import botocore.session

    monkeypatch.setenv("AWS_PROFILE", "lab")
    for name, text in zip(("config", "credentials"), FILES[form], strict=True):
        (tmp_path / name).write_text(text)
    session = botocore.session.Session()
    keys = session.get_credentials()
    expected = (keys.access_key, session.get_config_variable("region"), keys.token)
    assert signer(first_request(store, "s3")) == expected
