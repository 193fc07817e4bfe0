"""How the files beside the steps travel: in parallel, past the limits, and behind no step."""

import hashlib
import os
import shutil
import threading
import time

import boto3
import pytest
import torch
from folder_jobs import DONE, end, read, start, step, tierkeep, write
from moto.server import create_backend_app
from werkzeug.serving import make_server

pytestmark = pytest.mark.system


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


class Bucket:
    """An S3 server that calls `before` with the method and the path of each request."""

    def __init__(self):
        self.url = f"s3://transfers/{os.urandom(4).hex()}"
        self.before = lambda method, path: None
        self.app = create_backend_app("s3")
        self.lock = threading.Lock()

    def __call__(self, request, respond):
        self.before(request["REQUEST_METHOD"], request["PATH_INFO"])
        with self.lock:
            return self.app(request, respond)


@pytest.fixture
def bucket(monkeypatch):
    bucket = Bucket()
    server = make_server("127.0.0.1", 0, bucket, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    endpoint = f"http://127.0.0.1:{server.port}"
    monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
    monkeypatch.setenv("AWS_REGION", "us-east-1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    client = boto3.Session().client("s3", "us-east-1", endpoint_url=endpoint)
    client.create_bucket(Bucket="transfers")
    yield bucket
    server.shutdown()
    server.server_close()


@pytest.mark.long
def test_small_files_are_sent_and_fetched_in_parallel(bucket, out):
    files = {f"samples/{number}.png": str(number) for number in range(24)}
    together = threading.Barrier(len(files), timeout=60)

    def meet(method, path):
        if method in ("PUT", "GET") and "/chunks/" in path:
            together.wait()

    bucket.before = meet
    (job,) = start(bucket.url, [out])
    write(out.parent, files)
    (out.parent / "samples").rename(out / "samples")
    end(job)
    shutil.rmtree(out)
    end(*start(bucket.url, [out]))
    assert read(out) == files and not together.broken


@pytest.mark.long
def test_a_save_does_not_read_the_file_list_of_each_kept_step(bucket, out, monkeypatch):
    monkeypatch.setenv("TIERKEEP_OBJECT_KEEP_EVERY", "1")
    requests = []
    bucket.before = lambda *request: requests.append(request)
    (job,) = start(bucket.url, [out], *DONE)
    for number in range(1, 6):
        write(out, {"log": str(number)} | step(number))
        job.expect(f"saved step-{number}")
    end(job)
    lists = [path for method, path in requests if method == "GET" and "/_files/0/" in path]
    assert max(map(lists.count, lists)) <= 2


@pytest.mark.long
def test_a_step_passes_a_large_upload_and_a_start_reports_its_loss(bucket, out):
    released = threading.Event()
    (job,) = start(bucket.url, [out], *DONE)
    write(out, {"best.pt": "old"} | step(1))
    job.expect("saved step-1")
    bucket.before = lambda method, path: "/chunks/" in path and released.wait()
    write(out, {"best.pt": "n" * (20 << 20)} | step(2))
    job.expect("saved step-2")
    job.kill()
    released.set()
    shutil.rmtree(out)
    end(job := start(bucket.url, [out], *DONE, resumes="step-2")[0])
    assert "in an earlier version: best.pt" in job.log and read(out)["best.pt"] == "old"


@pytest.mark.long
@pytest.mark.parametrize("directory", ["best", "."])
def test_a_model_waits_for_one_that_changes_during_its_upload(bucket, out, tmp_path, directory):
    names = [f"{directory}/encoder.pt", f"{directory}/decoder.pt"]
    for version in ("old", "new"):
        (tmp_path / version / directory).mkdir(parents=True)
        for name in names:
            torch.save({name: version}, tmp_path / version / name)
    old = read(tmp_path / "old")
    chunks = [hashlib.sha256((tmp_path / "new" / it).read_bytes()).hexdigest() for it in names]
    reached = threading.Event()
    released = threading.Event()

    def continue_the_save(method, path):
        if path.endswith(chunks[0]) and (tmp_path / "new" / names[1]).exists():
            (tmp_path / "new" / names[1]).touch()
            (tmp_path / "new" / names[1]).replace(out / names[1])
        elif path.endswith(chunks[1]):
            reached.set()
            released.wait()

    (job,) = start(bucket.url, [out], *DONE)
    write(out, old | step(1))
    job.expect("saved step-1")
    bucket.before = continue_the_save
    (tmp_path / "new" / names[0]).touch()
    (tmp_path / "new" / names[0]).replace(out / names[0])
    reached.wait()
    job.kill()
    released.set()
    shutil.rmtree(out)
    end(*start(bucket.url, [out], *DONE, resumes="step-1"))
    assert read(out) == old | step(1)


def test_the_limit_on_files_drops_no_model(run, out, tmp_path):
    models = {f"results/{number}.pt": str(number) for number in range(8)}
    models |= {"results/best/model.safetensors": "w", "results/best/config.json": "{}"}
    models |= {f"results/{number}.weights": "w" * (1 << 20) for number in range(4)}
    (job,) = start(run, [out])
    write(tmp_path, models)
    for number in range(15_000):
        (tmp_path / f"results/{number}.png").hardlink_to(tmp_path / "results/0.pt")
    (tmp_path / "results").rename(out / "results")
    end(job, code=1)
    assert "files): results\n" in job.log
    tierkeep("restore", run, "--to", tmp_path / "copy")
    assert read(tmp_path / "copy") == models


@pytest.mark.parametrize("coarse", ["state.json", "best.pt"])
def test_a_rewrite_is_noticed_if_file_times_are_full_seconds(run, out, tmp_path, coarse):
    def save(text):
        for name in ("best.pt", "state.json"):
            with (out / name).open("wb", buffering=0) as file:
                file.write(text)
                if name == coarse:
                    os.utime(file.fileno(), (int(time.time()),) * 2)

    (job,) = start(run, [out], "--steps=state.json")
    time.sleep(1 - time.time() % 1)
    save(b"[1]")
    job.expect("as step 1")
    save(b"[2]")
    end(job)
    tierkeep("restore", run, "--to", tmp_path / "copy")
    assert read(tmp_path / "copy") == {"best.pt": "[2]", "state.json": "[2]"}
