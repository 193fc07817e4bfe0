"""The rules of `make compare-releases`, which itself takes too long for CI."""

from __future__ import annotations

from pathlib import Path

from comparison.releases import facts, programs, verdict


def test_only_listed_differences_pass_and_each_must_occur() -> None:
    old = [{"exit code": "0"}, {"output": "a\nb\n", "file x": "-rw-"}]
    new = [{"exit code": "0"}, {"output": "a\nc\n", "file y": "-rw-"}]
    lines = verdict.differences(old, new)
    assert verdict.failures(lines, {"start ?: file x: * -> none": "", "start 1: *": ""}) == [
        "start 2: file y: none -> -rw-",
        r"start 2: output: 'b\n' -> 'c\n'",
        "listed as intended, but did not occur: start 1: *",
    ]
    assert verdict.failures(verdict.differences(old, old), {}) == []


def test_program_that_fails_or_misses_its_stop_on_the_release_proves_nothing() -> None:
    finished = {"exit code": "0"}
    stopped = {"exit code": "143", "reached its stop": "True"}
    assert verdict.flaw([stopped, finished]) is None
    assert verdict.flaw([stopped, stopped]) == "start 2 exits with 143"
    assert verdict.flaw([{"exit code": "1"}, finished]) == "start 1 exits with 1"
    missed = finished | {"reached its stop": "False"}
    assert verdict.flaw([missed, finished]) == "start 1 ends before its stop"


def test_content_and_permissions_of_a_users_file_count(tmp_path: Path) -> None:
    run = tmp_path / "run"
    (run / "attempts").mkdir(parents=True)
    for name in ("content", "mode", "same"):
        (run / name).touch()
    before = facts.of_files(tmp_path, [run])
    (run / "content").write_text("changed")
    (run / "mode").chmod(0o400)
    (run / "attempts/1.json").touch()
    lines = verdict.differences([before], [facts.of_files(tmp_path, [run])])
    assert [line.split(": ")[1] for line in lines] == ["file run/content", "file run/mode"]


def test_runnable_script_without_a_program_or_a_reason_is_reported(tmp_path: Path) -> None:
    guides = tmp_path / "docs/guides"
    guides.mkdir(parents=True)
    for name in ("new", "jax", "buckets", "fragment"):
        comment = "not runnable: a fragment" if name == "fragment" else "run by test.py"
        (guides / f"{name}.md").write_text(f"<!-- {comment} -->\n\n```python\npass\n```\n")
    assert programs.forgotten(tmp_path) == ["docs/guides/new.md"]
