"""Generates the references of the Python API, the integrations and the exceptions from docstrings.

It parses the source and the extension's stub, so it needs no build of tierkeep.
"""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "python"
#: The contents of the page, in order.
NAMES = (
    "Checkpointer",
    "Loop",
    "Save",
    "Restored",
    "Rng",
    "attach",
    "load",
    "latest_step",
    "steps",
    "StepInfo",
    "remove",
    "Removed",
    "Progress",
    "progress.bar",
    "Event",
)
#: Only tierkeep calls the methods of these classes.
WITHOUT_MEMBERS = {"Rng"}
#: The contents of each integration's page, in order. Frameworks call the other methods.
INTEGRATIONS = {
    "torch": ("training_state", "OptimizerState", "StorageWriter", "StorageReader"),
    "transformers": (
        "CheckpointCallback",
        "CheckpointCallback.newest",
        "CheckpointCallback.stopped",
    ),
    "accelerate": (
        "Keeper",
        "Keeper.restore",
        "Keeper.step",
        "Keeper.save",
        "Keeper.stop_requested",
        "Keeper.close",
    ),
    "lightning": (
        "CheckpointCallback",
        "CheckpointCallback.checkpointer",
        "CheckpointCallback.stopped",
        "CheckpointIO",
        "load_from_checkpoint",
    ),
    "deepspeed": ("attach", "resume", "export", "CheckpointEngine"),
    "megatron": ("save", "load"),
    "orbax": ("Save", "Restore", "Handler", "PyTreeHandler", "context", "close_all"),
    "torch_checkpointing": ("configured", "newest"),
    "fsspec": ("FileSystem",),
}
SETTINGS = Path(__file__).parents[1] / "reference" / "settings.md"
NEVER_SKIPS = 'The `Checkpointer` option `busy="skip"`'
#: The first words of the paragraphs and examples that only `help()` shows, because another page
#: has their facts, or because they describe how an integration works inside.
REPEATED = {
    "tierkeep.Checkpointer": (
        "A run is one experiment",
        "A save copies the state",
        "A node may have an agent",
        "Many arguments take",
        "The state is everything",
        "With `ranks=[0, 4]`",
        "The method `loop` restores",
        "Only one job at a time",
        "state = ",
        "A rank that is not listed",
        "Pass the same value of `busy`",
    ),
    "loop": ("for step", "At the end of each", "When the job receives", "If you leave the loop"),
    "restore": (
        "`restore` first compares",
        "If the run has no checkpoint and",
        "`init_from` normally",
        "Remove `include`",
        "If the source fills a model only",
        "By default, the `init_from`",
    ),
    "step": (
        "In a single-process job",
        "A checkpoint contains no",
        "By default, tierkeep decides",
        "After SIGTERM or Ctrl-C",
        "In the middle of gradient",
    ),
    "save": (
        "Normally, the method returns",
        "If a save fails after",
        "tierkeep warns when it first",
        "A final `save`",
        "If your script ignores the stop",
        "On CUDA, `capture",
    ),
    "stop_requested": (
        "In the middle of gradient",
        "The ranks exchange",
        "The first call of",
        "That delay lets",
        "The ranks are sure to stop",
        "ckpt.step(",
        "In a single-process job",
        "In a job with several ranks, all",
    ),
    "tierkeep.Save": ("A new checkpoint is at first", 'With `capture="overlap"`'),
    "tierkeep.Rng": ("If you resume with more", "With `ranks=[0]`"),
    "tierkeep.attach": ("import orbax", "The manager still writes"),
    "tierkeep.load": ("`load` takes no lock",),
    "tierkeep.remove": ("If a run in a bucket may", "`remove` deletes all"),
    "tierkeep.transformers.CheckpointCallback": (
        "If all ranks have the same model",
        "Some subclasses of the Trainer",
        "After SIGTERM",
        "If the script calls `train` again",
        "If you start a finished job",
        "If you pass `keep_best`",
        "If you set the Trainer's `load_best",
        'With `capture="overlap"`',
        "Your own callbacks do not",
    ),
    "newest": ("The Trainer may also have", "This method ignores checkpoints"),
    "tierkeep.lightning.CheckpointCallback": (
        "trainer = ",
        "Gradients are not saved",
        "The saved state consists",
        "The training loaders return",
        "If you pass `keep_best`",
        "A `ModelCheckpoint` can lose",
        "Once the run has a checkpoint",
        "If you start a finished job",
        "After SIGTERM",
        "At a save, each rank",
    ),
    "tierkeep.lightning.CheckpointIO": (
        NEVER_SKIPS,
        "A file that Lightning removes",
        "A checkpoint's step number",
    ),
    "tierkeep.accelerate.Keeper": (
        "If all ranks have the same model",
        "After a restore, each",
        'With `capture="overlap"`',
        "Your script may also write",
    ),
    "tierkeep.torch.training_state": (
        "state = ",
        "You can switch",
        "With pipeline parallelism",
        "With `trainable_only=True`",
    ),
    "tierkeep.torch.StorageWriter": (
        "writer = ",
        "If the path names the step",
        "Each rank copies its part",
    ),
    "tierkeep.torch.StorageReader": ("reader = ", "To read data that is stored"),
    "tierkeep.deepspeed.CheckpointEngine": ("The checkpoints of all tags", "If the checkpoint con"),
    "tierkeep.orbax.Handler": (
        "ocp.CheckpointManager(",
        NEVER_SKIPS,
        "Saving through Orbax adds",
        "If the newest committed",
    ),
    "tierkeep.torch_checkpointing.configured": (NEVER_SKIPS, "All checkpoints stay"),
    "guard": ("Your other code does not wait",),
    "report": ("Call this method after",),
    "tierkeep.deepspeed.resume": (
        "If the job has more ranks than before",
        "DeepSpeed normally finds",
    ),
}
AS_SETTINGS = "These mean the same as in [Settings](settings.md)."
AS_COMMON = "See [the common arguments](../integrations.md#common-arguments)."
#: The arguments that another page or function describes, by the sentence that leads there.
ELSEWHERE = {
    "restore": {
        "See [Go back to an older step](../start/runs.md#go-back-to-an-older-step).": "rollback_to",
        AS_SETTINGS: "accept_older apply_changes",
    },
    "tierkeep.load": {
        "These mean the same as for [`Checkpointer`](#tierkeepcheckpointer).": (
            "destination ram_dir allow_pickle threads storage_options"
        ),
        "This means the same as in [`restore`](#checkpointerrestore).": "attempt",
    },
    "tierkeep.remove": {
        "These mean the same as for [`Checkpointer`](#tierkeepcheckpointer).": (
            "destination ram_dir storage_options"
        ),
        "These mean the same as the flags of [`tierkeep rm`](command.md#tierkeep-rm).": (
            "dry_run force"
        ),
    },
    "tierkeep.torch.training_state": {AS_COMMON: "trainable_only"},
    "tierkeep.torch.StorageReader": {
        "These mean the same as in [`tierkeep.load`](../python.md#tierkeepload).": (
            "ram_dir storage_options allow_pickle threads"
        )
    },
    "tierkeep.orbax.Handler": {AS_COMMON: "timeout_s"},
    "tierkeep.torch.StorageWriter": {AS_COMMON: "level timeout_s"},
    "tierkeep.transformers.CheckpointCallback": {AS_COMMON: "trainable_only"},
    "tierkeep.accelerate.Keeper": {AS_COMMON: "trainable_only"},
    "tierkeep.lightning.CheckpointCallback": {AS_COMMON: "destination trainable_only"},
    "tierkeep.lightning.CheckpointIO": {AS_COMMON: "level timeout_s"},
    "tierkeep.deepspeed.CheckpointEngine": {AS_COMMON: "destination level timeout_s"},
    "tierkeep.torch_checkpointing.configured": {
        f"Besides any setting, you can pass `level`. {AS_COMMON}": "options"
    },
}
#: The sections of a docstring that have one `name: text` entry for each item, and their titles.
LISTS = {"Args": "Arguments", "Attributes": "Attributes", "Raises": "Raises"}
LINE_LENGTH = 100

Definition = ast.ClassDef | ast.FunctionDef


def api() -> str:
    parts = []
    for name in NAMES:
        definition = find(f"tierkeep.{name}")
        parts += [f"## tierkeep.{name}", *describe(definition, f"tierkeep.{name}")]
        if name in WITHOUT_MEMBERS:
            continue
        for member in members(definition):
            parts += [f"### {name}.{member.name}", *describe(member, member.name)]
    return "\n\n".join(parts)


def integration(module: str) -> str:
    parts = []
    for entry in INTEGRATIONS[module]:
        name, _, method = entry.partition(".")
        path = f"tierkeep.{module}.{name}"
        definition = find(path)
        if method:
            [member] = [node for node in members(definition) if node.name == method]
            parts += [f"### {entry}", *describe(member, method)]
        else:
            parts += [f"## {path}", *describe(definition, path)]
    return "\n\n".join(parts)


def exceptions() -> str:
    module = parse("tierkeep.errors")
    [public] = [
        ast.literal_eval(node.value)
        for node in module.body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__"
    ]
    parts = []
    for node in module.body:
        if isinstance(node, ast.ClassDef) and node.name in public:
            bases = " and ".join(f"`{ast.unparse(base)}`" for base in node.bases)
            parts += [f"## tierkeep.{node.name}", *paragraphs(node)]
            parts.append(f"This exception is a subclass of {bases}.")
    return "\n\n".join(parts)


def parse(module: str) -> ast.Module:
    for suffix in (".py", ".pyi", "/__init__.py"):
        path = SOURCE / (module.replace(".", "/") + suffix)
        if path.exists():
            return ast.parse(path.read_text())
    raise LookupError(f"there is no module {module} in {SOURCE}")


def find(path: str) -> Definition:
    """The definition of a dotted name, which its module may have imported from another one."""
    module, _, name = path.rpartition(".")
    statements: list[ast.stmt] = []
    for node in parse(module).body:
        statements += node.body if isinstance(node, ast.With) else [node]
    for node in reversed(statements):  # As in Python, the last binding of a name wins.
        if isinstance(node, Definition) and node.name == name:
            return node
        if isinstance(node, ast.ImportFrom) and name in [alias.name for alias in node.names]:
            return find(f"{node.module}.{name}")
    raise LookupError(f"{module} has no class or function {name}: update NAMES in {__file__}")


def methods(definition: Definition) -> list[ast.FunctionDef]:
    if isinstance(definition, ast.FunctionDef):
        return []
    return [node for node in definition.body if isinstance(node, ast.FunctionDef)]


def members(definition: Definition) -> list[ast.FunctionDef]:
    """The public methods that have a docstring, and then such properties."""
    public = [node for node in methods(definition) if not node.name.startswith("_")]
    return sorted(filter(ast.get_docstring, public), key=is_property)


def is_property(function: ast.FunctionDef) -> bool:
    return "property" in map(ast.unparse, function.decorator_list)


def describe(definition: Definition, name: str) -> Iterator[str]:
    if isinstance(definition, ast.FunctionDef):
        yield code(signature(definition, name))
    # Users construct only the classes that document their arguments.
    elif "Args:" in (ast.get_docstring(definition) or ""):
        [constructor] = [node for node in methods(definition) if node.name == "__init__"]
        if name == "tierkeep.Checkpointer":  # The settings page lists its keyword arguments.
            yield code(f"{name}({next(islice(parameters(constructor.args), 1, 2))}, *, ...)")
        else:
            yield code(signature(constructor, name).removesuffix(" -> None"))
    yield from paragraphs(definition, name)


def signature(function: ast.FunctionDef, name: str) -> str:
    result = ast.unparse(function.returns) if function.returns else "None"
    if is_property(function):
        return f"{name}: {result}"
    listed = [text for text in parameters(function.args) if text != "self"]
    line = f"{name}({', '.join(listed)}) -> {result}"
    if len(line) <= LINE_LENGTH:
        return line
    lines = "".join(f"    {text},\n" for text in listed)
    return f"{name}(\n{lines}) -> {result}"


def parameters(arguments: ast.arguments) -> Iterator[str]:
    positional = [*arguments.posonlyargs, *arguments.args]
    required = [None] * (len(positional) - len(arguments.defaults))
    yield from map(parameter, positional, [*required, *arguments.defaults])
    if arguments.vararg:
        yield f"*{ast.unparse(arguments.vararg)}"
    elif arguments.kwonlyargs:
        yield "*"
    yield from map(parameter, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        yield f"**{ast.unparse(arguments.kwarg)}"


def parameter(argument: ast.arg, default: ast.expr | None) -> str:
    return ast.unparse(argument) + (f" = {ast.unparse(default)}" if default else "")


def paragraphs(definition: Definition, name: str = "") -> Iterator[str]:
    """A docstring in Google's style, as Markdown."""
    # An empty line between two indented lines does not end their example or list.
    blocks = re.findall(r"(?m)^ .*(?:\n+ .*)*|^\S.*(?:\n.+)*", ast.get_docstring(definition) or "")
    for block in blocks:
        if block.lstrip().startswith(REPEATED.get(name, ())):
            continue
        title, _, body = block.partition("\n")
        # A section's title may have a remark, as in "Raises (at `fit`):".
        section = re.fullmatch(r"(\w+)( \(.*\))?:", title)
        if section and section[1] in LISTS:
            entries = re.split(r"\n(?=\S)", textwrap.dedent(body))
            is_settings = (definition.name, section[1]) == ("Checkpointer", "Args")
            if is_settings and not (entries := [it for it in entries if not is_in_settings(it)]):
                continue
            heading = f"**{LISTS[section[1]]}**{section[2] or ''}"
            if section[1] == "Raises":  # `help()` has the conditions.
                classes = ", ".join(f"`{entry.partition(':')[0]}`" for entry in entries)
                yield f"{heading}: {classes}."
                continue
            yield heading
            if is_settings and not section[2]:
                yield "[Settings](settings.md) describes all keyword arguments."
            links = ELSEWHERE.get(name, {}) if section[1] == "Args" else {}
            yield "\n".join(list_items(entries, links))
        elif title == "Returns:":
            yield "**Returns**"
            yield escaped(textwrap.dedent(body))
        # An example loses its indentation if it is all that follows the summary.
        elif block.startswith(" ") or body.startswith(" "):
            yield code(textwrap.dedent(block))
        else:
            yield escaped(block)


def is_in_settings(entry: str) -> bool:
    """Whether the settings page has a row for each argument that this entry describes."""
    rows = re.findall(r"^\| (`[^|]*)\|", SETTINGS.read_text(), re.M)
    described = {name for row in rows for name in re.findall(r"`(\w+)`", row)}
    described.add("timeouts_s")  # It has a table of its own.
    return described >= set(entry.partition(":")[0].split(", "))


def list_items(entries: list[str], links: dict[str, str]) -> Iterator[str]:
    """The entries, and then one item for each of the `links` to entries that are left out."""
    linked = " ".join(links.values()).split()
    yield from (list_item(it) for it in entries if re.split("[,:]", it)[0] not in linked)
    for link, names in links.items():
        yield list_item(f"{', '.join(names.split())}: {link}")


def list_item(entry: str) -> str:
    names, _, text = entry.partition(":")
    quoted = ", ".join(f"`{name}`" for name in names.split(", "))
    return f"- {quoted}:" + re.sub(r"\n +", "\n  ", escaped(text))


def code(text: str) -> str:
    return f"```python\n{text}\n```"


def escaped(text: str) -> str:
    """Outside of backticks, `*` and `<` in a docstring are not markup."""
    replacements = {"*": r"\*", "<": "&lt;"}
    return re.sub(r"`[^`]*`|[*<]", lambda match: replacements.get(match[0], match[0]), text)
