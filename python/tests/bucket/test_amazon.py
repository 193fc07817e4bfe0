"""Amazon's own answers and errors, as moto has them, and buckets of S3 Express."""

import json
import subprocess
import sys
import uuid

import boto3
import express
import numpy as np
import pytest
import servers
from agents import COMMAND
from botocore.exceptions import EndpointConnectionError
from polling import until

import tierkeep

pytestmark = pytest.mark.system

KEYS = {"aws_access_key_id": servers.KEY, "aws_secret_access_key": servers.SECRET}


@pytest.fixture(scope="module")
def amazon():
    [port] = servers.ports(1)
    words = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    client = boto3.client("s3", "us-east-1", endpoint_url=f"http://127.0.0.1:{port}", **KEYS)

    def answers():
        assert server.poll() is None, "moto has exited"
        try:
            client.list_buckets()
        except EndpointConnectionError:
            return False
        return True

    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            until(answers, "the start of moto", within=120)
            yield client
        finally:
            server.kill()


@pytest.fixture
def bucket(amazon):
    name = uuid.uuid4().hex
    amazon.create_bucket(Bucket=name)
    return name


@pytest.fixture
def options(amazon):
    return {"aws_endpoint": amazon.meta.endpoint_url, "aws_region": "us-east-1", **KEYS}


def resumes_on_another_machine(url, options, ram):
    saved = np.random.default_rng(1).integers(0, 256, 20_000_000, np.uint8)  # Several parts.
    with tierkeep.Checkpointer(url, storage_options=options, ram_dir=ram / "lost") as ckpt:
        ckpt.save(1, {"w": saved}).wait("object", 120)
    live = np.zeros_like(saved)
    with tierkeep.Checkpointer(url, storage_options=options, ram_dir=ram / "new") as ckpt:
        found = ckpt.restore({"w": live})
    assert (found.step, found.tier) == (1, "object")
    assert np.array_equal(live, saved)


def test_job_resumes_from_s3(amazon, bucket, options, ram):
    resumes_on_another_machine(f"s3://{bucket}/gpt", options, ram)
    assert "Uploads" not in amazon.list_multipart_uploads(Bucket=bucket)


@pytest.mark.long
def test_job_resumes_from_s3_express_without_extra_options(amazon, bucket, ram, tmp_path):
    with express.Express(amazon.meta.endpoint_url, bucket, tmp_path) as store:
        try:
            resumes_on_another_machine(f"s3://{express.BUCKET}/gpt", store.options, ram)
        finally:
            store.shutdown()
    assert store.refused == []
    digests = [digest for path, digest in store.passed if "partNumber" in path]
    assert len(digests) >= 2 and all(len(bytes.fromhex(digest)) == 32 for digest in digests)


def complaint(url, options):
    flags = [f"--option={name}={value}" for name, value in options.items()]
    done = subprocess.run(
        [COMMAND, "verify", url, "--deep", *flags], capture_output=True, text=True
    )
    assert done.returncode != 0, done.stdout
    return done.stdout + done.stderr


def test_missing_bucket_is_named_in_the_error(options, ram):
    assert "there is no such bucket" in complaint("s3://missing/gpt", options)


def test_missing_permission_is_named_in_the_error(amazon, bucket, options, ram):
    url = f"s3://{bucket}/gpt"
    with tierkeep.Checkpointer(url, storage_options=options) as ckpt:
        ckpt.save(1, {"w": np.ones(3)})
    rule = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject"}
    rules = [rule | {"Resource": f"arn:aws:s3:::{bucket}/*"}]
    policy = {"Version": "2012-10-17", "Statement": rules}
    amazon.put_bucket_policy(Bucket=bucket, Policy=json.dumps(policy))
    assert "s3:GetObject" in complaint(url, options)


def test_shard_archived_by_an_s3_lifecycle_rule_is_named_in_the_error(amazon, bucket, options, ram):
    url = f"s3://{bucket}/gpt"
    with tierkeep.Checkpointer(url, storage_options=options) as ckpt:
        ckpt.save(1, {"w": np.ones(3)})
    keys = [found["Key"] for found in amazon.list_objects_v2(Bucket=bucket)["Contents"]]
    [key] = [key for key in keys if key.endswith(".safetensors")]
    amazon.copy_object(Bucket=bucket, Key=key, CopySource=f"{bucket}/{key}", StorageClass="GLACIER")
    with pytest.raises(tierkeep.TierkeepError, match="aws s3api restore-object") as raised:
        tierkeep.load(url, storage_options=options)
    assert not isinstance(raised.value, tierkeep.CorruptError)
