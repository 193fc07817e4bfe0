"""`tierkeep export --to hf://org/model`: sends a model to a repository of the Hugging Face Hub.

The command exports to a temporary folder, and the library `huggingface_hub` uploads that. The Hub
keeps files that have arrived, so the next try sends only the others.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass

from tierkeep.errors import InvalidError

_SCHEME = "hf://"
# The exit codes of the command.
_FAILED, _USAGE = 1, 2
# The files that an export writes. `*` would stand for slashes too, and so for other models.
_WEIGHTS = [
    stem + ending
    for stem in ("model", "diffusion_pytorch_model")
    for ending in (".safetensors", "-?????-of-?????.safetensors", ".safetensors.index.json")
]
_CARD = "README.md"
# If this stayed beside a merged model, transformers would apply the adapter a second time.
_ADAPTER = "adapter_config.json"


@dataclass(frozen=True)
class Repository:
    """A repository, and the branch to commit to."""

    name: str
    branch: str | None = None

    @classmethod
    def parse(cls, address: str) -> Repository:
        """Reads `hf://org/model` or `hf://org/model@branch`."""
        found = re.fullmatch(r"hf://([\w.-]+/[\w.-]+)(?:@([\w./-]+))?", address)
        if found is None:
            raise InvalidError(
                f"{address!r} is not a Hub repository: give hf://ORGANIZATION/MODEL, with "
                "@BRANCH after it for another branch than main"
            )
        return cls(*found.groups())

    def __str__(self) -> str:
        return _SCHEME + self.name + (f"@{self.branch}" if self.branch else "")


def target(arguments: list[str]) -> int | None:
    """The index of the argument that has the address, if the command is an export to the Hub."""
    if "export" not in arguments:
        return None
    for index, argument in enumerate(arguments):
        if argument.startswith(f"--to={_SCHEME}"):
            return index
        if argument.startswith(_SCHEME) and index and arguments[index - 1] == "--to":
            return index
    return None


def export(arguments: list[str], index: int) -> int:
    """Runs the command with these arguments, and returns its exit code."""
    flag, scheme, rest = arguments[index].partition(_SCHEME)
    try:
        repository = Repository.parse(scheme + rest)
        import huggingface_hub  # noqa: F401
    except InvalidError as error:
        return _fail(_USAGE, str(error), "")
    except ImportError:
        why = f"{scheme}{rest} needs the package huggingface_hub"
        return _fail(_USAGE, why, "pip install huggingface_hub")
    if "--state" in arguments:
        return _fail(_USAGE, "--state is not sent to the Hub", "export it to a file or a folder")
    # A signal must not leave a whole model in the temporary folder.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, _end)
    try:
        with tempfile.TemporaryDirectory(prefix="tierkeep-hub-") as folder:
            there = [*arguments[:index], f"{flag}{folder}/", *arguments[index + 1 :]]
            code = _command(there)
            if code or not os.listdir(folder):  # Nothing is there after `--help`.
                return code
            return _send(folder, repository)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def _end(number: int, _: object) -> None:
    sys.exit(128 + number)


# The command does not hear Python's signals while it runs, so it is a process of its own. Its
# arguments come from stdin: options may be secrets, and other users can read a command line.
_RUN = """
import json, sys
from tierkeep._cli.export import _tasks
sys.exit(_tasks.export(json.load(sys.stdin)))
"""


def _command(arguments: list[str]) -> int:
    done = subprocess.run([sys.executable, "-c", _RUN], input=json.dumps(arguments), text=True)
    return done.returncode


def _send(folder: str, repository: Repository) -> int:
    from huggingface_hub import HfApi
    from huggingface_hub.errors import HfHubHTTPError

    hub = HfApi(library_name="tierkeep")
    try:
        if not hub.repo_exists(repository.name):
            hub.create_repo(repository.name, private=True, exist_ok=True)
            print(f"note: {repository} is new, and private", file=sys.stderr)
        if repository.branch:
            hub.create_branch(repository.name, branch=repository.branch, exist_ok=True)
        names = {_ADAPTER, _CARD}.intersection(os.listdir(folder))
        if names:
            there = hub.list_repo_files(repository.name, revision=repository.branch)
            if _CARD in names and _CARD in there:
                os.remove(os.path.join(folder, _CARD))
                print(f"warning: {repository} has a {_CARD}, which stays as it is", file=sys.stderr)
            if _ADAPTER in names and set(there).intersection(_WEIGHTS):
                why = f"{repository} has a complete model, which this adapter would replace"
                return _fail(_USAGE, why, "name another repository, or export with --merge")
        done = hub.upload_folder(
            repo_id=repository.name,
            folder_path=folder,
            revision=repository.branch,
            commit_message="Upload a checkpoint with tierkeep",
            # Files of an earlier export, which may have had more of them.
            delete_patterns=[*_WEIGHTS, _ADAPTER],
        )
    except HfHubHTTPError as error:
        return _refused(repository, error)
    except Exception as error:  # The errors of the library's HTTP client have no common type.
        why = f"could not send to {repository}: {type(error).__name__}: {error}"
        return _fail(_FAILED, why, "start the export again: it sends only what has not arrived")
    print(f"sent to {done.commit_url}")
    return 0


def _refused(repository: Repository, error: Exception) -> int:
    status = getattr(getattr(error, "response", None), "status_code", None)
    reason = str(error).strip().splitlines()
    why = f"the Hub refused {repository}: {reason[-1] if reason else status}"
    if status in (401, 403, 404):
        return _fail(_FAILED, why, "give HF_TOKEN, or run `hf auth login`, with the right to write")
    return _fail(_FAILED, why, "start the export again: it sends only what has not arrived")


def _fail(code: int, why: str, hint: str) -> int:
    print(f"error: {why}", file=sys.stderr)
    if hint:
        print(f"hint: {hint}", file=sys.stderr)
    return code


def main() -> int:
    """Runs an export for a training, with the arguments from stdin. Leaves it the processors."""
    os.nice(10)
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # Slurm sends them to all processes of a job.
    arguments = json.load(sys.stdin)
    index = target(arguments)
    if index is None:
        return _fail(_USAGE, "the arguments name no repository of the Hub", "")
    return export(arguments, index)


if __name__ == "__main__":
    sys.exit(main())
