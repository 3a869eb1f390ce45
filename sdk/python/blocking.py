"""Derives the blocking form of the client from the one for asyncio, and a module of descriptors from api.binpb.

With --check, it only reports files that are out of date.
"""

import base64
import re
import subprocess
import sys
import textwrap
from pathlib import Path

PACKAGE = Path(__file__).parent / "src" / "shardd"
WRITTEN_BY_HAND = ("__init__.py", "runtime.py")
REPLACEMENTS = [
    (r"\basync (def|for|with)\b", r"\1"),
    (r"\bawait ", ""),
    (r"\b__a(enter|exit)__", r"__\1__"),
    (r"\baclosing\b", "closing"),
    (r"\bAwaitable\[(\w+)\]", r"\1"),
    (r"\bCoroutine\[None, None, (\w+)\]", r"\1"),
    (r"\bAsyncGenerator\[(.*), None\]", r"Generator[\1, None, None]"),
    (r"\bAsyncGenerator\b", "Generator"),
]
RUFF = (["check", "--quiet", "--fix-only", "--unsafe-fixes", "--select", "F401,I,UP028,UP034,SIM117"], ["format"])


def derive(source: Path, target: Path) -> str:
    text = f"# Code generated from _asyncio/{source.name} by blocking.py. DO NOT EDIT.\n{source.read_text()}"
    for pattern, replacement in REPLACEMENTS:
        text = re.sub(pattern, replacement, text)
    for arguments in RUFF:
        text = subprocess.check_output(["ruff", *arguments, "--no-cache", "--stdin-filename", str(target)], input=text, text=True)
    return text


def descriptors() -> str:
    """Bundlers such as PyInstaller find modules, but no data files."""
    lines = textwrap.wrap(base64.b64encode((PACKAGE / "api.binpb").read_bytes()).decode(), 120)
    head = "# Code generated from api.binpb by blocking.py. DO NOT EDIT.\nfrom base64 import b64decode\n"
    return head + '\nDESCRIPTORS = b64decode("""\n' + "\n".join(lines) + '\n""")\n'


def main() -> None:
    texts = {PACKAGE / "_descriptors.py": descriptors()}
    for source in sorted((PACKAGE / "_asyncio").glob("*.py")):
        if source.name not in WRITTEN_BY_HAND:
            target = PACKAGE / "_blocking" / source.name
            texts[target] = derive(source, target)
    for target, text in texts.items():
        if sys.argv[1:] != ["--check"]:
            target.write_text(text)
        elif not target.exists() or target.read_text() != text:
            sys.exit(f"{target} is out of date: run sdk/generate.sh")


if __name__ == "__main__":
    main()
