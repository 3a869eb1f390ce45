"""TLS, client certificates and tokens."""

import contextlib
import shutil
import ssl

import pytest
import shardd
from cluster import PATIENCE, Cluster, Proxy

ACCESS = """principals:
- {name: admin, grants: [{admin: true}]}
- {name: shop, grants: [{on: {prefix: shop/}, may: [read, write]}]}
- {name: sensor, grants: [{on: {prefix: shop/}, may: [write]}]}
"""


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("secure"), 1) as node:
        for arguments in ("ca", "node 1 --host shardd.internal", "client admin", "client shop", "client sensor"):
            node.ctl("certs", *arguments.split())
        keys = [line[2:] for line in node.ctl("certs", "token-key").splitlines() if line.startswith("  ")]
        node.node_flags = ["--tls-ca=certs/ca.crt", "--tls-cert=certs/node-1.crt", "--tls-key=certs/node-1.key"]
        node.ctl_flags = ["--tls-ca=certs/ca.crt", "--tls-cert=certs/client-admin.crt", "--tls-key=certs/client-admin.key"]
        node.create()
        (node.directory / "access.yaml").write_text(ACCESS + "\n".join(keys))
        node.ctl("access", "apply", "--yes", "access.yaml")
        node.ctl("certs", "token", "shop", "--out=shop.token")
        for arguments in ("ca", "client shop"):
            node.ctl("certs", *arguments.split(), "--dir=foreign")
        yield node


@pytest.fixture
def connect(form, secure):
    def open_client(name=None, endpoint=secure.addresses[0], **options):
        certs = secure.directory / "certs"
        if name:
            options.update(cert_file=f"{certs}/client-{name}.crt", key_file=f"{certs}/client-{name}.key")
        options = {"ca_file": f"{certs}/ca.crt", "server_name": "shardd.internal", "timeout": PATIENCE, **options}
        return stack.enter_context(contextlib.closing(form.connect(endpoint, **options)))

    with contextlib.ExitStack() as stack:
        yield open_client


def test_a_certificate_has_the_rights_of_its_principal(connect, pool):
    connect("sensor").put("shop/1", "apples")
    db = connect("shop")
    db.update(lambda tx: tx.put("shop/2", tx.get("shop/1")))
    assert db.get("shop/absent") is None
    with pytest.raises(shardd.DeniedError):
        db.put("other", "1")
    gets = [pool.submit(db.get, "other" if i == 20 else "shop/2") for i in range(40)]
    assert isinstance(gets.pop(20).exception(), shardd.DeniedError)
    assert [get.result() for get in gets] == [b"apples"] * 39


def test_a_token_may_change(connect, secure):
    good = (secure.directory / "shop.token").read_text()
    assert connect(token=good).put("shop/1", "pears") > 0
    token = ["wrong"]
    db = connect(token=lambda: token[0])
    for refused in (db, connect()):
        with pytest.raises(shardd.DeniedError):
            refused.put("shop/1", "plums")
    token[0] = good
    with contextlib.closing(db.key("shop/1").watch()) as events:
        assert next(event for event in events if event.key).value == b"pears"


def test_a_node_with_another_name_gets_no_request(connect):
    with pytest.raises(shardd.UnavailableError):
        connect("shop", server_name="other.internal", timeout=0.5).put("shop/1", "plums")


def files_in(directory, name="shop"):
    return {
        "ca_file": f"{directory}/ca.crt",
        "cert_file": f"{directory}/client-{name}.crt",
        "key_file": f"{directory}/client-{name}.key",
    }


def test_a_bad_file_is_named(connect, secure, tmp_path):
    good = files_in(secure.directory / "certs")
    bad = tmp_path / "bad.pem"
    for contents in ("", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"):
        bad.write_text(contents)
        for option in good:
            with pytest.raises(shardd.InvalidError, match=r"bad\.pem"):
                connect(**{**good, option: str(bad)})
    with pytest.raises(shardd.InvalidError, match=r"client-sensor\.key"):
        connect(**{**good, "key_file": files_in(secure.directory / "certs", "sensor")["key_file"]})
    der = tmp_path / "ca.der"
    der.write_bytes(ssl.PEM_cert_to_DER_cert((secure.directory / "certs/ca.crt").read_text()))
    assert connect("shop", ca_file=str(der)).put("shop/1", "figs") > 0


def test_a_certificate_of_another_ca_is_denied(connect, secure):
    with pytest.raises(shardd.DeniedError):
        connect(**{**files_in(secure.directory / "foreign"), "ca_file": f"{secure.directory}/certs/ca.crt"}).get("shop/1")


def test_renewed_files_are_used_and_half_renewed_ones_are_not(connect, secure, tmp_path):
    own = files_in(tmp_path)

    def install(source, *options):
        for option in options:
            shutil.copy(source[option], own[option])

    shop, sensor = (files_in(secure.directory / "certs", name) for name in ("shop", "sensor"))
    install(files_in(secure.directory / "foreign"), "ca_file")
    install(sensor, "cert_file", "key_file")
    with Proxy(secure.addresses[0]) as proxy:
        db = connect(endpoint=proxy.address, discover=False, **own)
        with pytest.raises(shardd.UnavailableError):
            db.put("shop/1", "dates", timeout=0.3)
        install(shop, "ca_file")
        db.put("shop/1", "dates")
        install(shop, "cert_file")
        proxy.heal()
        db.put("shop/1", "limes")
        with pytest.raises(shardd.DeniedError):
            db.get("shop/1")
        install(shop, "key_file")
        assert db.get("shop/1") == b"limes"
