"""`init_from` recognises files by content, refuses ambiguous ones, and runs torch's load hooks."""

from __future__ import annotations

import argparse
import fractions
import functools
import hashlib
import http.server
import json
import threading

import huggingface_hub
import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from same import fingerprint
from test_init import begin, save
from test_init_missing import net
from torch import nn
from versions import needs

import tierkeep

WEIGHTS, OTHERS = net(1).state_dict(), net(3).state_dict()


def loaded(run, source, **how):
    begin(run, {"model": (model := net(2))}, source, how)
    return fingerprint(model)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a.pth.tar", "a", "a.safetensors", "consolidated.00.pth"])
@pytest.mark.parametrize("write", [torch.save, save_file])
def test_format_detection_ignores_the_file_name(run, tmp_path, name, write):
    (folder := tmp_path / "old").mkdir()
    write(WEIGHTS, folder / name)
    assert loaded(run, folder / name) == loaded(run, folder) == fingerprint(net(1))


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "is empty"),
        (b"version https://git-lfs.github.com/spec/v1\n", "Git LFS pointer"),
        (b"<!DOCTYPE html>", "HTML"),
        (b"PK\3\4 cut", "truncated"),
        ({"pickle_protocol": 4}, "pickle_protocol"),
        pytest.param(
            {"_use_new_zipfile_serialization": False},
            "old format",
            marks=needs("torch", "2.16", "the refusal of its old format"),
        ),
    ],
)
@pytest.mark.filterwarnings("ignore:Detected pickle protocol")
def test_error_names_the_detected_file_type(run, tmp_path, content, cause):
    file = tmp_path / "a.pt"
    file.write_bytes(content) if type(content) is bytes else torch.save(WEIGHTS, file, **content)
    with pytest.raises(tierkeep.TierkeepError, match=cause):
        loaded(run, file)


def test_only_harmless_or_allowed_types_are_unpickled(run, tmp_path):
    saved = {"model": WEIGHTS, "args": argparse.Namespace(a=1), "best": np.float32(1)}
    torch.save(saved | {"share": fractions.Fraction(1, 2)}, file := tmp_path / "a.pt")
    with pytest.raises(tierkeep.InvalidError, match=r"allow_pickle=\['fractions:Fraction'\]"):
        loaded(run, file)
    begin(run, {"model": net(2)}, file, allow_pickle=["fractions:Fraction"])


@pytest.mark.parametrize("prefix", ["", "module.", "net."])
def test_weights_file_with_two_models_is_refused_unless_one_is_selected(run, tmp_path, prefix):
    trained = {prefix + name: tensor for name, tensor in OTHERS.items()}
    torch.save({"state_dict": trained, "ema": WEIGHTS}, file := tmp_path / "a.pt")
    with pytest.raises(tierkeep.MismatchError, match="candidates fit: state_dict, ema"):
        loaded(run, file)
    assert loaded(run, file, rename={"ema": "model"}) == fingerprint(net(1))


@pytest.mark.parametrize(
    "saved",
    [
        {"state_dict": WEIGHTS, "state_dict_ema": OTHERS},
        {"params_ema": OTHERS, "params": WEIGHTS},
        {"ema": OTHERS, "state": {"model": WEIGHTS}},
        {"ema": OTHERS, **WEIGHTS},
    ],
)
def test_suggested_rename_loads_the_model_and_not_its_average(run, tmp_path, saved):
    torch.save(saved, file := tmp_path / "a.pt")
    with pytest.raises(tierkeep.MismatchError) as caught:
        loaded(run, file)
    rename = eval(str(caught.value).partition("rename=")[2].removesuffix(")"))
    assert loaded(run, file, rename=rename) == fingerprint(net(1))


def test_model_nested_in_a_checkpoint_file_is_found(run, tmp_path):
    torch.save({"state": {"model": WEIGHTS}, "ema": OTHERS}, tmp_path / "a.pt")
    with pytest.raises(tierkeep.MismatchError, match="candidates fit: state/model, ema"):
        loaded(run, tmp_path / "a.pt")


def test_model_is_picked_from_a_multi_model_file_by_its_key_or_by_a_rename(run, tmp_path):
    torch.save({"model": WEIGHTS, "ema": OTHERS}, file := tmp_path / "a.pt")
    assert loaded(run, file) == fingerprint(net(1))
    assert loaded(run, file, rename={"ema": "model"}) == fingerprint(net(3))


def test_folder_is_read_as_transformers_reads_it(run, tmp_path):
    save_file(WEIGHTS | {"body.bias": OTHERS["body.bias"]}, tmp_path / "a.safetensors")
    save_file(OTHERS | {"body.bias": WEIGHTS["body.bias"]}, tmp_path / "b.safetensors")
    with pytest.raises(tierkeep.InvalidError, match=r"b\.safetensors, a\.safetensors"):
        loaded(run, tmp_path)
    index = {"weight_map": {"body.weight": "a.safetensors", "body.bias": "b.safetensors"}}
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps(index))
    assert loaded(run, tmp_path) == fingerprint(net(1))
    save_file(OTHERS, tmp_path / "model.safetensors")
    assert loaded(run, tmp_path) == fingerprint(net(3))


def test_sparse_tensors_are_read_and_meta_tensors_refused(run, tmp_path):
    torch.save({k: v.to_sparse() for k, v in WEIGHTS.items()}, tmp_path / "a.pt")
    assert loaded(run, tmp_path / "a.pt") == fingerprint(net(1))
    torch.save(net(1).to("meta").state_dict(), tmp_path / "b.pt")
    with pytest.raises(tierkeep.InvalidError, match="meta device"):
        loaded(run, tmp_path / "b.pt")


def test_initial_weights_with_a_slash_in_their_name_are_loaded(run, tmp_path):
    save_file({"a/b": torch.ones(2)}, tmp_path / "file")
    begin(run, state := {"a/b": torch.zeros(2)}, tmp_path / "file")
    assert state["a/b"].all()


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_init_from_reads_the_newest_dcp_step(run, tmp_path):
    dcp.save({"app": {"model": OTHERS}}, checkpoint_id=tmp_path / "old/step-9")
    dcp.save({"app": {"model": WEIGHTS}}, checkpoint_id=tmp_path / "old/step-10")
    assert loaded(run, tmp_path / "old") == fingerprint(net(1))


def test_loading_initial_weights_skips_excluded_tensors_and_logs_unused_ones(run, tmp_path, caplog):
    save_file(net(1, 2).state_dict(), tmp_path / "file")
    begin(run, {"model": (model := net(2))}, tmp_path / "file", {"exclude": ["*/body.bias"]})
    assert model["body"].bias.equal(net(2)["body"].bias)
    assert model["body"].weight.equal(WEIGHTS["body.weight"])
    assert "does not use head.bias, head.weight" in caplog.text


class Versioned(nn.Linear):
    """Version 1 had a transposed `kernel`."""

    _version = 2

    def _load_from_state_dict(self, state, prefix, metadata, *rest):
        if metadata["version"] == 1 and f"{prefix}kernel" in state:
            state[f"{prefix}weight"] = state.pop(f"{prefix}kernel").T
        super()._load_from_state_dict(state, prefix, metadata, *rest)


def test_module_loader_receives_legacy_names_and_the_saved_version(run, tmp_path):
    old, model = nn.Linear(2, 3).state_dict(), Versioned(2, 3)
    weight, before = old.pop("weight"), fingerprint(model)
    torch.save(old, tmp_path / "a.pt")
    with pytest.raises(tierkeep.MismatchError) as caught:
        begin(run, {"model": model}, tmp_path / "a.pt")
    assert caught.value.differences == ["model/weight: not in the source"]
    assert fingerprint(model) == before
    old["kernel"] = weight.T
    torch.save(old, tmp_path / "b.pt")
    assert begin(run, {"model": model}, tmp_path / "b.pt").startswith("2 of the state's 2")
    assert model.weight.equal(weight)


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_legacy_weight_norm_checkpoint_loads_into_the_new_parametrization(run, tmp_path):
    old = nn.utils.weight_norm(nn.Linear(2, 3, bias=False))
    new = nn.utils.parametrizations.weight_norm(nn.Linear(2, 3, bias=False))
    torch.save({"state_dict": old.state_dict()}, tmp_path / "a.pt")
    begin(run, {"model": new}, tmp_path / "a.pt")
    assert new.weight.equal(old.weight)


class Scaled(nn.Linear):
    scale = 1

    def get_extra_state(self):
        return {"scale": self.scale}

    def set_extra_state(self, state):
        self.scale = state["scale"]


def test_extra_module_state_is_loaded_with_the_initial_weights(run, tmp_path):
    (old := Scaled(2, 2)).scale = 7
    torch.save(old.state_dict(), tmp_path / "a.pt")
    save(tmp_path / "base", {"model": old})
    for source in ("a.pt", "base"):
        begin(run, {"model": (new := Scaled(2, 2))}, tmp_path / source)
        assert new.scale == 7


class Mirror(http.server.BaseHTTPRequestHandler):
    """Serves files as a mirror of the Hub does, without the Hub's error codes."""

    def do_HEAD(self):
        file = self.server.folder / self.path.rpartition("/")[2]
        data = file.read_bytes() if "/org/model/resolve/" in self.path and file.exists() else b""
        self.send_response(200 if data else 404)
        self.send_header("Content-Length", str(len(data)))
        self.send_header("ETag", hashlib.sha256(data).hexdigest())
        self.send_header("X-Repo-Commit", "1" * 40)
        self.end_headers()
        return data

    def do_GET(self):
        self.wfile.write(self.do_HEAD())


def test_hub_address_downloads_one_set_of_weights(run, tmp_path, monkeypatch):
    save_file(WEIGHTS, tmp_path / "one.safetensors")
    torch.save(OTHERS, tmp_path / "pytorch_model.bin")
    index = {"weight_map": dict.fromkeys(WEIGHTS, "one.safetensors")}
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps(index))
    with http.server.HTTPServer(("127.0.0.1", 0), Mirror) as server:
        server.folder = tmp_path
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        where = {"endpoint": f"http://127.0.0.1:{server.server_port}", "cache_dir": tmp_path / "hf"}
        download = functools.partial(huggingface_hub.hf_hub_download, **where, token=False)
        monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
        assert loaded(run, "hf://org/model@v1/unet") == fingerprint(net(1))
        assert not list(tmp_path.glob("hf/**/*.bin"))
        assert loaded(run, "hf://org/model/pytorch_model.bin") == fingerprint(net(3))
        with pytest.raises(tierkeep.CheckpointNotFoundError, match="hf://org/other"):
            loaded(run, "hf://org/other")
        server.shutdown()
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    assert loaded(run, "hf://org/model@v1/unet") == fingerprint(net(1)), "from the cache"
