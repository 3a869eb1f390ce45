"""Runs and type-checks the listings of the manual and the READMEs, against the installed packages."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import PATIENCE

SDK = Path(__file__).parent.parent
PAGES = ["../docs/howto/python.md", "../docs/howto/node.md", "python/README.md", "node/README.md", "../README.md"]


def listings(page, language):
    return "\n".join(re.findall(rf"(?ms)^```{language}\n(.*?)^```$", (SDK / page).read_text()))


def run(*command, directory):
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=2 * PATIENCE, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("page", "language"), [(page, language) for page in PAGES for language in ("python", "js") if listings(page, language)]
)
def test_a_page_prints_what_it_says(page, language, cluster, other, project):
    program = listings(page, language).replace("127.0.0.1:7400", cluster.addresses[0])
    interpreter, name = {"python": (sys.executable, "page.py"), "js": ("node", "page.mjs")}[language]
    (project / name).write_text(program)
    promised = re.findall(r"(?:#|//) prints (.*)", program)
    assert promised
    assert run(interpreter, name, directory=project).splitlines() == promised


def test_the_wheel_has_the_types_for_its_page(tmp_path):
    (tmp_path / "page.py").write_text(listings(PAGES[0], "python"))
    run("mypy", "--strict", "page.py", directory=tmp_path)


def test_the_archive_has_the_types_for_its_page(project):
    (project / "typed.mts").write_text(listings(PAGES[1], "js"))
    options = ["--strict", "--noEmit", "--module", "nodenext", "--target", "es2025", "--lib", "es2025", "--types", "node"]
    run("tsc", *options, "typed.mts", directory=project)
