"""Runs and type-checks the listings of the manual and the READMEs, against the installed packages."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import wire
from cluster import PATIENCE, Proxy

SDK = Path(__file__).parent.parent
PAGES = ["../docs/howto/python.md", "../docs/howto/node.md", "python/README.md", "node/README.md"]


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
    """The project names no types of Node.js, which TypeScript 7 then does not load by itself."""
    (project / "typed.mts").write_text(listings(PAGES[1], "js"))
    run("tsc", "--strict", "--noEmit", "--module", "nodenext", "--lib", "es2025", "typed.mts", directory=project)


def test_the_example_for_node_feeds_opentelemetry(cluster, other, project):
    """It gets a provider that exports, and a proxy that shows what the node receives."""
    (listing,) = [text for text in re.findall(r"(?ms)^```js\n(.*?)^```$", (SDK / PAGES[1]).read_text()) if "onCall" in text]
    with Proxy(cluster.addresses[0]) as proxy:
        listing = listing.replace("127.0.0.1:7400", proxy.address).replace("Provider()", "Provider({ spanProcessors })")
        (project / "traced.mjs").write_text(f"""
            import {{ InMemorySpanExporter, SimpleSpanProcessor }} from "@opentelemetry/sdk-trace-base";
            import {{ connect }} from "shardd";
            const exporter = new InMemorySpanExporter(), spanProcessors = [new SimpleSpanProcessor(exporter)];
            {listing}
            await traced.put("", "invalid").catch(() => undefined);
            await spanProcessors[0].forceFlush();
            for (const span of exporter.getFinishedSpans()) console.log(span.name, span.status.code, span.spanContext().spanId);
        """)
        spans = [line.split() for line in run("node", "traced.mjs", directory=project).splitlines()]
    assert [span[:2] for span in spans] == [["shardd.get", "0"], ["shardd.put", "2"]]
    assert wire.calls_through(proxy)[0][6][0].decode().endswith(f"-{spans[0][2]}-01")
