"""Each place that names the settings of `Checkpointer` agrees with their table."""

import inspect
import re
import runpy

from repository import ROOT

import tierkeep
from tierkeep._base.settings import _ignored
from tierkeep._base.settings._table import CORE, FLAG, SETTINGS, TOPICS, VARIABLE, having

NAMES = {topic: [it.name for it in settings] for topic, settings in TOPICS.items()}


def read(*patterns):
    return "".join(path.read_text() for pattern in patterns for path in ROOT.glob(pattern))


def variables(text):
    return {name.lower() for name in re.findall(r"TIERKEEP_(\w+)", text)}


def test_signature_has_the_settings_by_topic():
    assert [*inspect.signature(tierkeep.Checkpointer).parameters] == ["destination", *SETTINGS]
    source = inspect.getsource(tierkeep.Checkpointer.__init__).partition(") -> None:")[0]
    topics = re.findall(r"# (.+)\n([^#]+)", source)
    assert {topic: re.findall(r"(\w+): ", lines) for topic, lines in topics} == NAMES
    assert len(NAMES["Settings that most jobs need"]) == 10


def test_docstring_has_the_settings_by_topic():
    text = inspect.getdoc(tierkeep.Checkpointer)
    titles, bodies = zip(
        *re.findall(r"^Args(?: \((.+)\))?:\n((?: .*\n)+)", text, re.M), strict=True
    )
    assert [title.lower() for title in titles[1:]] == [topic.lower() for topic in NAMES][1:]
    found = [", ".join(re.findall(r"^    (\w[\w, ]*):", body, re.M)).split(", ") for body in bodies]
    assert found[0].pop(0) == "destination"
    assert found == [*NAMES.values()]


def test_core_takes_its_settings_and_reads_their_variables():
    configure = read("python/src/settings.rs").partition("match name {")[2].partition("_ => return")
    taken = set(re.findall(r'"(\w+)"(?= =>| \|)', configure[0]))
    timeouts = set(re.findall(r"^\| `(\w+_s)`", read("docs/reference/settings.md"), re.M))
    computed = {"savers", "object", "start_id", "derived_job", "numa_node", "never_skips"}
    computed |= {"default_keep_last", "is_best_default", "is_one_node"}
    assert taken == {*having(CORE), *timeouts, *computed}

    source = read("core/src/config.rs", "core/src/config/*.rs", "core/src/agent/client/**/*.rs")
    found = variables(" ".join(re.findall(r'"TIERKEEP_\w+"', source)))
    assert found & SETTINGS.keys() == {*having(CORE)} & {*having(VARIABLE)} - {"replicated"}

    known = re.search(r'SETTINGS: &str = "([^"]+)"', read("core/src/config/variables.rs"))[1]
    # `tierkeep run --folder` sets `TIERKEEP_RESUME_FROM` for its command. It is no setting.
    assert SETTINGS.keys() & known.lower().split() == {*having(VARIABLE), "resume_from"}


def test_run_has_the_flags():
    commands = runpy.run_path(str(ROOT / "docs/site/command_reference.py"))["commands"]()
    options = [
        it for one in commands if one.name in ("tierkeep", "tierkeep run") for it in one.options
    ]
    flags = {it.usage.split()[0].removeprefix("--") for it in options if it.is_flag}
    flags.update(re.findall(r'visible_alias = "(.+?)"', read("node-agent/src/cli/schedule.rs")))
    assert {flag.replace("-", "_") for flag in flags} & SETTINGS.keys() == {*having(FLAG)}
    # These reach the script as variables. The others have a way of their own.
    passed_on = re.findall(r'^ +\("(\w+)", ', read("node-agent/src/run/schedule.rs"), re.M)
    others = {"disk", "ram_dir", "allow_pickle", "resume_from", "resume_step"}
    assert {*passed_on} == {*having(FLAG)} - others
    assert {*passed_on} <= {*having(VARIABLE)}


def test_manual_has_the_settings_by_topic():
    page = read("docs/reference/settings.md")
    sections = dict(re.findall(r"^## (.+?)\n(.*?)(?=^## )", page, re.M | re.S))
    assert [*sections] == [*NAMES]
    for topic, text in sections.items():
        tables = "".join(re.findall(r"^\| Argument \|.*\n((?:\|.*\n)+)", text, re.M))
        rows = re.findall(r"^\| (`[^|]+)\|([^|]+)\|", tables, re.M)
        rows = [row for row in rows if " of `restore`" not in row[0]]
        without_row = re.findall(r"describes\s([^.]+), which|seconds in (`\w+`)", text)
        cells = [*(names for names, _ in rows), *map("".join, without_row)]
        assert sorted(re.findall(r"`(\w+)`", "".join(cells))) == sorted(NAMES[topic])
        for names, listed in rows:
            assert variables(listed) == {*re.findall(r"`(\w+)`", names)} & {*having(VARIABLE)}
        with_variable = variables("".join(listed for _, listed in rows))
        assert with_variable == {*NAMES[topic]} & {*having(VARIABLE)}


def test_adapters_ignore_only_settings_that_exist():
    tables = [
        table
        for name, table in vars(_ignored).items()
        if isinstance(table, dict) and name.isupper()
    ]
    assert tables and {name for table in tables for name in table} <= SETTINGS.keys()
