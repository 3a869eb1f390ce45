"""What only Node.js has, and how its programs are built and run."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from cluster import PATIENCE, Cluster, Proxy


def run(*command, directory, **environment):
    environment = {**os.environ, **environment}
    done = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, timeout=2 * PATIENCE, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def test_native(project, tmp_path):
    with Cluster(tmp_path, 1) as node:
        node.create("k/c", "k/m").ctl("certs", "ca")
        script = shutil.copy(Path(__file__).with_name("native.mjs"), project)
        done = run("node", script, node.addresses[0], tmp_path / "certs/ca.crt", directory=project, HOME=str(tmp_path))
    assert [line for line in done.stderr.splitlines() if "onCall" not in line and "--trace-warnings" not in line] == []


@pytest.mark.parametrize("module", ["esm", "cjs"])
def test_a_minified_bundle_runs_alone_and_keeps_the_names_of_errors(module, cluster, other, project, tmp_path):
    (project / "app.mjs").write_text("""
        import { connect, NotDoneError } from "shardd";
        const db = connect(process.argv[2], { timeoutMs: 60_000 }), batch = db.batch().put("k/a", "1");
        batch.commit()
          .then(() => Promise.allSettled([db.put("k/a", "2", { ifVersion: 0n }), (async () => batch.delete("k/a"))()]))
          .then(([{ reason: failed }, { reason: late }]) => console.log(failed.name, failed instanceof NotDoneError, String(late)));
    """)
    bundle = tmp_path / f"bundle.{module.replace('esm', 'mjs')}"
    run(
        "esbuild",
        "app.mjs",
        "--bundle",
        "--minify",
        "--platform=node",
        f"--format={module}",
        f"--outfile={bundle}",
        directory=project,
    )
    printed = run("node", bundle, cluster.addresses[0], directory=tmp_path).stdout
    assert printed == "ConditionFailedError true InvalidError: the batch has ended\n"


def test_the_ca_is_checked_whatever_the_environment_says(project, tmp_path):
    (project / "trusting.mjs").write_text("""
        import { connect } from "shardd";
        const files = { caFile: process.argv[3], certFile: "certs/client-admin.crt", keyFile: "certs/client-admin.key" };
        const db = connect(process.argv[2], { ...files, timeoutMs: Number(process.argv[4]) });
        console.log(await db.get("k").then(() => "served", (error) => error.name));
    """)
    with Cluster(tmp_path, 1) as node:
        for arguments in ("ca", "node 1 --host 127.0.0.1", "client admin", "ca --dir=foreign"):
            node.ctl("certs", *arguments.split())
        node.node_flags = ["--tls-ca=certs/ca.crt", "--tls-cert=certs/node-1.crt", "--tls-key=certs/node-1.key"]
        node.ctl_flags = ["--tls-ca=certs/ca.crt", "--tls-cert=certs/client-admin.crt", "--tls-key=certs/client-admin.key"]
        node.create()
        for ca, ms, result in (("certs", 1000 * PATIENCE, "served\n"), ("foreign", 1000, "UnavailableError\n")):
            command = ["node", project / "trusting.mjs", node.addresses[0], f"{ca}/ca.crt", str(ms)]
            assert run(*command, directory=tmp_path, NODE_TLS_REJECT_UNAUTHORIZED="0").stdout == result


def test_a_client_whose_node_hangs_lets_the_process_end(cluster, project):
    (project / "idle.mjs").write_text("""
        import { connect } from "shardd";
        console.log(await connect(process.argv[2], { timeoutMs: 50 }).get("k").catch((error) => error.name));
        setTimeout(() => process.exit(1), 30_000).unref();
    """)
    with Proxy(cluster.addresses[0]) as proxy:
        proxy.deaf = True
        assert run("node", "idle.mjs", proxy.address, directory=project).stdout == "UnavailableError\n"
