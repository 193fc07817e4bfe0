"""No result of an OmegaConf resolver is stored, and restores do not depend on one."""

import logging
import random

import pytest
import torch
from omegaconf import OmegaConf
from seeds import SEED
from test_own_loaders import resumed

import tierkeep
from tierkeep._state import _omegaconf

SECRET = "made-up-secret"


@pytest.fixture(autouse=True)
def token(monkeypatch):
    monkeypatch.setenv("TOKEN", SECRET)


def generated(rng):
    """A config whose entries refer to earlier ones, and the entries that depend on the token."""
    groups = {"a": {"k0": 1, "k1": "${oc.env:TOKEN}"}, "b": {}}
    config = {**groups, "list": ["${ oc.env : TOKEN }", 2], "alias": "${a}", "pick": "a"}
    secret = {("a", "k1")}
    for number in range(2, 10):
        own = rng.choice("ab")
        group, key = rng.choice([(group, key) for group in groups for key in groups[group]])
        forms = [f"${{{group}.{key}}}", f"${{..{group}[{key}]}}", f"x-${{{group}.{key}}}"]
        forms += [f"${{.{key}}}"] * (group == own)
        forms += [f"${{alias.{key}}}", f"${{${{pick}}.{key}}}"] * (group == "a")
        choices = [(form, (group, key) in secret) for form in forms]
        choices += [("${list.0}", True), ("${list[1]}", False), ("${oc.select:a.k1}", True)]
        groups[own][f"k{number}"], is_secret = rng.choice(choices)
        secret |= {(own, f"k{number}")} if is_secret else set()
    return config, secret


def test_exactly_the_values_that_reach_a_resolver_stay_as_written():
    rng = random.Random(SEED)
    for _ in range(20):
        written, secret = generated(rng)
        config = OmegaConf.create(written)
        assert SECRET not in repr(_omegaconf.plain(config)), written
        for group in "ab":
            for key, value in _omegaconf.plain(config[group]).items():
                assert (SECRET in str(config[group][key])) == ((group, key) in secret)
                source = written if (group, key) in secret else config
                assert value == source[group][key], (written, key)


def test_circular_and_dangling_references_stay_as_written():
    written = {"a": "${b}", "b": "${a}", "c": "${nowhere.x}", "d": "${....a}", "e": "${a.x}"}
    assert _omegaconf.plain(OmegaConf.create(written)) == written


def test_no_file_has_the_secret_wherever_the_config_is(run, ram):
    class Holder:
        def state_dict(self):
            return {"config": config.logger, "keys": config["keys"]}

        def load_state_dict(self, state):
            pass

    config = OmegaConf.create(
        {"token": "${oc.env:TOKEN}", "logger": {"key": "${token}"}, "keys": ["${logger.key}"]}
    )
    optimizer = torch.optim.SGD([{"params": [torch.zeros(1)], "config": config.logger}])
    state = {"config": config, "holder": Holder(), "optimizer": optimizer, "list": [config.logger]}
    with tierkeep.Checkpointer(run) as ckpt:
        assert list(ckpt.loop(state, 1))
        files = [file for root in (run, ram) for file in root.rglob("*") if file.is_file()]
    files = [file for file in {*files, *run.rglob("*")} if file.is_file()]
    assert files and not [file for file in files if SECRET.encode() in file.read_bytes()]


def test_results_that_an_earlier_release_has_stored_do_not_disturb_a_resume(run, caplog):
    written = {"n": "${oc.decode:'4'}", "sizes": "${oc.create:[1, 2]}", "more": {"d": "${.e}"}}
    written["more"]["e"] = "${oc.create:{x: 1}}"
    stored = OmegaConf.to_container(OmegaConf.create(written), resolve=True)
    config = OmegaConf.create(written)
    resumed(run, {"cfg": stored}, {"cfg": config})
    assert OmegaConf.to_container(config) == written
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
