"""Generates the reference of the `tierkeep` command from its clap definitions.

It reads the Rust source, so it needs no compiler.
python/tests/docs/test_reference.py compares the result with `--help`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

SOURCE = Path(__file__).parents[2] / "node-agent" / "src"
DOC = r"(?P<doc>(?: *///.*\n)*)"
ATTRIBUTES = r"(?P<attributes>(?: *#\[(?s:.*?)\]\n)*)"
#: A field of a struct, or a variant of an enum with the struct of its arguments.
MEMBER = re.compile(
    rf"{DOC}{ATTRIBUTES}    (?:pub\(crate\) )?(?P<name>\w+)(?:: |\()(?P<type>.*),\n"
)

#: A setting of the agent, with its key and its environment variable.
AGENT_SETTING = re.compile(r'^    (\w+): "(\w+)", ".*";', re.M)
FOLDER_GUIDE = "[Protect a trainer's folder](../guides/folder.md)"
#: The flags that another page describes, by the sentence that leads there.
ELSEWHERE = {
    "tierkeep run": {
        "As for the [settings](settings.md) with the same names. `--keep-hours` sets "
        "`object_keep_hours`. You cannot use `--every`, `--every-minutes`, `--apply-changes` or "
        "`--allow-pickle` with `--folder`": (
            "disk accept-older apply-changes allow-pickle every every-minutes keep-last keep-every "
            "keep-hours keep-best metric mode disk-every object-every object-every-minutes "
            "object-keep-last object-keep-every"
        ),
        f"See {FOLDER_GUIDE}": "folder one-writer replicator",
        "See [Folder layouts](layouts.md)": "steps done latest include",
        "See [End a job that hangs](../guides/failures.md#end-a-job-that-hangs)": "hang-after",
        "See [Go back to an older step](../start/runs.md#go-back-to-an-older-step)": "rollback-to",
        "See [Branch from a step](../guides/experiments.md#branch-from-a-step)": (
            "resume-from resume-step"
        ),
        "See [Crashes](../guides/failures.md#crashes)": "restarts",
    },
    "tierkeep export": {
        "See [Export the mean of several steps]"
        "(../guides/experiments.md#export-the-mean-of-several-steps)": "average average-last",
        "See [Export a model](../guides/export.md#export-a-model)": "weights config merge base",
        "See [Leave tierkeep](../guides/export.md#leave-tierkeep)": "state format",
    },
    "tierkeep doctor": {
        "See [Sizing](../sizing.md#copies-in-memory)": "need",
        "See [Check your GPUs](../guides/pytorch.md#check-your-gpus)": "devices",
    },
}
#: The first words of the paragraphs that only `--help` shows, because another page has their facts.
REPEATED = {
    "tierkeep run": ("Without --folder", "With --folder", "If the job has several"),
    "tierkeep ls": ("For a folder or bucket prefix",),
    "tierkeep agent device-plugin": ("Training pods reach", "The plugin must run"),
    "tierkeep rm": ("If this node has an agent",),
    "tierkeep agent": ("The agent reads its settings",),
    "tierkeep rehearse": ("tierkeep runs your script", "The checkpoints go to"),
}


class Option(NamedTuple):
    usage: str
    help: str
    is_required: bool

    @property
    def is_flag(self) -> bool:
        return re.match(r"--\w", self.usage) is not None

    @property
    def name(self) -> str:
        return self.usage.split()[0].removeprefix("--")


class Command(NamedTuple):
    name: str
    about: str
    options: list[Option]
    after_help: str

    @property
    def usage(self) -> str:
        flags = [it.usage for it in self.options if it.is_flag and it.is_required]
        arguments = [it.usage for it in self.options if not it.is_flag]
        if self.name == "tierkeep":
            arguments.append("<COMMAND>")
        return " ".join([self.name, "[OPTIONS]", *flags, *arguments])


def commands() -> list[Command]:
    """`tierkeep` and all its subcommands."""
    paths = [SOURCE / "cli.rs", *sorted((SOURCE / "cli").glob("*.rs"))]
    source = "".join(path.read_text() for path in paths)
    items = dict(
        re.findall(r"^pub\(crate\) (?:struct|enum) (\w+) \{\n(.*?)^\}", source, re.M | re.S)
    )
    items["AgentArgs"] = agent_fields(source)
    about = search(rf"{DOC}#\[derive\(Debug, Parser\)\]", source)
    exit_codes = search(r'(?s)const EXIT_CODES: &str = "(.*?)";', source)
    return list(walk(items, "Cli", Command("tierkeep", paragraphs(about), [], exit_codes)))


def agent_fields(source: str) -> str:
    """The fields that the macro `settings!` generates."""
    fixed = search(r"(?s)struct AgentArgs \{\n(.*?) +\$\(\n", source)
    rows = search(r"(?ms)^settings! \{\n(.*?)^\}", source)
    field = r"    #[arg(long, value_name = \2)]\n    \1: Option<OsString>,"
    return re.sub(r"(?m)^ {8}", "", fixed) + re.sub(r'(?m)^    (\w+): "\w+", (".*");', field, rows)


def walk(items: dict[str, str], struct: str, command: Command) -> Iterator[Command]:
    """Adds the fields of `struct` to `command`. Yields it, and then its subcommands."""
    variants: list[re.Match[str]] = []
    for field in fields(items, struct):
        if "subcommand" in field["attributes"]:
            variants += MEMBER.finditer(items[inner_type(field)])
        elif "hide = true" not in field["attributes"]:
            command.options.append(option(field))
    yield command
    for variant in variants:
        if "hide = true" in variant["attributes"]:
            continue
        name = command.name + " " + re.sub(r"\B(?=[A-Z])", "-", variant["name"]).lower()
        examples = search(r'(?s)after_help = "(.*?)"\)', variant["attributes"])
        child = Command(name, paragraphs(variant["doc"]), [], examples)
        yield from walk(items, inner_type(variant), child)


def fields(items: dict[str, str], struct: str) -> Iterator[re.Match[str]]:
    for field in MEMBER.finditer(items[struct]):
        if "flatten" in field["attributes"]:
            yield from fields(items, inner_type(field))
        else:
            yield field


def option(field: re.Match[str]) -> Option:
    attributes = field["attributes"]
    value = search(r'value_name = "(.*?)"', attributes) or field["name"].upper()
    usage = "" if field["type"] == "bool" else f"<{value}>"
    if re.search(r"\blong\b", attributes):
        flag = search(r'long = "(.*?)"', attributes) or field["name"].replace("_", "-")
        usage = f"--{flag} {usage}".strip()
    elif field["type"].startswith("Option<"):
        usage = f"[{value}]"
    elif field["type"].startswith("Vec<"):
        usage = f"<{value}>..." if "required = true" in attributes else f"[{value}]..."
    if "last = true" in attributes:
        usage = f"-- {usage}"
    default = search(r'default_value(?:_t)? = "?([^",)]+)', attributes)
    text = paragraphs(field["doc"]) + (f" [default: {default}]" if default else "")
    may_be_absent = bool(default) or field["type"].startswith(("Option<", "Vec<", "bool"))
    return Option(usage, text, "required = true" in attributes or not may_be_absent)


def inner_type(member: re.Match[str]) -> str:
    """`Ls` of `Ls`, `Option<Ls>` or `Box<Ls>`."""
    return search(r"(\w+)\W*$", member["type"])


def paragraphs(doc: str) -> str:
    parts = re.sub(r"(?m)^ */// ?", "", doc).split("\n\n")
    return "\n\n".join(" ".join(part.split()) for part in parts)


def search(pattern: str, text: str) -> str:
    """The first group of the first match, without Rust's line continuations; empty if none."""
    match = re.search(pattern, text)
    return match[1].replace("\\\n", "") if match else ""


def escaped(text: str) -> str:
    """Help text as Markdown: outside of backticks, these characters are not markup."""
    return re.sub(r"(`.*?`)|(\*)|<", lambda m: m[1] or (f"\\{m[2]}" if m[2] else "&lt;"), text)


def agent_variables() -> dict[str, str]:
    """The variable of each key of the agent's configuration file."""
    return dict(AGENT_SETTING.findall((SOURCE / "cli" / "agent.rs").read_text()))


def agent_settings() -> str:
    variables = agent_variables()
    [agent] = [command for command in commands() if command.name == "tierkeep agent"]
    rows = [
        "| Key | Description |",
        "|---|---|",
        "| `ram_dir` | The directory for checkpoints in RAM [default: /dev/shm/tierkeep-{uid}] |",
    ]
    for it in agent.options:
        key = it.name.replace("-", "_")
        if key in variables:
            mark = " †" * variables[key].startswith("TIERKEEP_AGENT_")
            text = re.sub(r"--([a-z-]+)", lambda flag: f"`{flag[1].replace('-', '_')}`", it.help)
            rows.append(f"| `{key}`{mark} | {' '.join(escaped(text).split())} |")
    return "\n".join(rows)


def markdown() -> str:
    parts = []
    first_user: dict[Option, str] = {}
    for command in commands():
        items = []
        shared: dict[str, list[str]] = {}
        links = ELSEWHERE.get(command.name, {})
        elsewhere = {name: link for link, names in links.items() for name in names.split()}
        for it in command.options:
            owner = first_user.setdefault(it, command.name)
            if command.name == "tierkeep agent" and it.name.replace("-", "_") in agent_variables():
                continue
            if it.help == "The run's folder or bucket URL":  # `tierkeep` itself explains RUN.
                continue
            if it.name in elsewhere:
                shared.setdefault(elsewhere[it.name], []).append(f"`{it.usage}`")
            elif it.is_flag and owner != command.name:
                link = f"As for [`{owner}`](#{owner.replace(' ', '-')})"
                shared.setdefault(link, []).append(f"`{it.usage}`")
            else:
                items.append(f"- `{it.usage}`: {' '.join(escaped(it.help).split())}")
        linked = [f"- {', '.join(flags)}: {link}" for link, flags in shared.items()]
        # The flags that have a guide come first, because most users look for those.
        items = [*linked, *items] if links else [*items, *linked]
        if command.name == "tierkeep agent":
            items.append("- Each of [the agent's settings](agent-settings.md) also has a flag.")
        skipped = REPEATED.get(command.name, ())
        parts += [
            f"## {command.name}",
            *(escaped(it) for it in command.about.split("\n\n") if not it.startswith(skipped)),
            f"```text\n{command.usage}\n```",
        ]
        parts.append("\n".join(items))
        if command.after_help:
            parts.append(f"```text\n{command.after_help}\n```")
    return "\n\n".join(parts)
