"""Fetches a trainer's own tests. They are in no wheel, and never in this repository."""

import io
import os
import re
import shutil
import subprocess
import tarfile
import urllib.parse
import urllib.request
from pathlib import Path
from typing import NamedTuple


class Sdist(NamedTuple):
    """The tests are in the source package on PyPI."""

    folder: str

    def fetch(self, package, version, to):
        index = f"{os.environ.get('PIP_INDEX_URL', 'https://pypi.org/simple')}/{package}/"
        links = urllib.request.urlopen(index).read().decode()
        link = re.search(rf'href="([^"]*-{re.escape(version)}\.tar\.gz)', links)[1]
        source = urllib.request.urlopen(urllib.parse.urljoin(index, link)).read()
        with tarfile.open(fileobj=io.BytesIO(source)) as archive:
            # Debian 12's Python has no filters.
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            for member in archive:
                member.name = member.name.partition("/")[2]
                if member.name.startswith(f"{self.folder}/") and ".." not in member.name.split("/"):
                    archive.extract(member, to)
        return version


class Git(NamedTuple):
    """The tests are on GitHub. Git's `url.<base>.insteadOf` leads to a mirror."""

    repository: str
    #: The folders and files to check out, as patterns of a sparse checkout.
    paths: tuple[str, ...]

    def fetch(self, package, version, to):
        """Takes the tag of `version`, or the newest one before it: not every release has a tag."""
        url = f"https://github.com/{self.repository}"
        listed = git("ls-remote", "--tags", url)
        tags = re.findall(r"refs/tags/(v?\d+(?:\.\d+)+)$", listed, re.MULTILINE)
        tag = max((tag for tag in tags if numbers(tag) <= numbers(version)), key=numbers)
        git("clone", "--depth=1", "--filter=blob:none", "--no-checkout", "--branch", tag, url, to)
        git("-C", to, "sparse-checkout", "set", "--no-cone", *(f"/{path}" for path in self.paths))
        git("-C", to, "checkout")
        return tag.removeprefix("v")


def git(*arguments):
    done = subprocess.run(["git", *map(str, arguments)], capture_output=True, text=True)
    if done.returncode != 0:
        raise OSError(done.stderr.strip())
    return done.stdout


def numbers(version):
    return tuple(map(int, version.removeprefix("v").split(".")))


def fetched(source, package, version, folder: Path):
    """Fetches the tests into `folder`, once. Returns the version that they belong to."""
    done = folder / "fetched"
    if not done.exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.parent.mkdir(parents=True, exist_ok=True)
        done.write_text(source.fetch(package, version, folder))
    return done.read_text()
