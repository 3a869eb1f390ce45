"""How clients find the nodes, spread over them, and keep away from the wrong ones."""

import contextlib
import itertools
import signal

import pytest
import shardd
import wire
from cluster import PATIENCE, Cluster, Proxy, free_addresses, until


@pytest.fixture
def stack():
    with contextlib.ExitStack() as entered:
        yield entered


@pytest.fixture
def connect(stack):
    def open_client(form, endpoints, **options):
        return stack.enter_context(contextlib.closing(form.connect(endpoints, **{"timeout": PATIENCE, **options})))

    return open_client


def test_clients_spread_after_a_rolling_restart_also_to_an_added_node(form, tmp_path, stack, connect, pool):
    nodes = stack.enter_context(Cluster(tmp_path, 2))
    nodes.node_flags = ["--balance=true"]  # the added node needs replicas
    nodes.create()
    clients = [connect(form, list(nodes.addresses)) for _ in range(60)]
    for db in clients:
        db.get("k/a")
    nodes.add()
    for node in (0, 1, 2):
        nodes.kill(node, signal.SIGTERM)
        for db in clients if node == 2 else ():  # so the added node starts without clients
            db.get("k/a")
        nodes.start(node)
        nodes.wait_healthy()

    def count_to_the_end(events):
        return list(itertools.islice((int(event.value) for event in events if event.key), len(clients)))

    watchers = [pool.submit(count_to_the_end, db.key("k/a").watch(now=True)) for db in clients]

    def spread():
        counts = [wire.describe(address)[0] for address in nodes.addresses]
        return min(counts) >= len(clients) / 5 and sum(counts) == len(clients)

    until(spread, "each node to have a fifth of the clients, and each client one stream", seconds=120, every=0.5)
    connections = 'shardd_node_connections{from="clients"}'  # a few are those of other nodes
    until(lambda: nodes.metric(connections) < len(clients) + 10, "the watches to follow their clients", every=0.5)
    sums = [db.add("k/a", 1) for db in clients]
    assert [sums, *(watcher.result(PATIENCE) for watcher in watchers)] == [list(range(1, 61))] * 61


def test_idle_clients_outlast_every_address_that_they_knew(forms, tmp_path, stack, connect):
    nodes = stack.enter_context(Cluster(tmp_path, 3)).create()
    clients = [connect(form, nodes.addresses[0]) for form in forms.values()]
    for db in clients:
        db.get("k/a")

    def informed():
        counts, named = zip(*map(wire.describe, nodes.addresses), strict=True)
        return sum(counts) >= len(clients) and all(addresses == set(nodes.addresses) for addresses in named)

    for node in range(3):
        until(informed, "the clients to connect, and the nodes to know each other", every=0.1)
        nodes.kill(node, signal.SIGTERM)
        (nodes.addresses[node],) = free_addresses(1)
        nodes.start(node)
        nodes.wait_healthy()
    for count, db in enumerate(clients, 1):
        assert db.add("k/a", 1) == count
        with contextlib.closing(db.key("k/a").watch()) as events:
            assert next(event for event in events if event.key).value == b"%d" % count


def test_a_client_uses_other_addresses_unless_it_must_not(form, cluster, other, connect):
    until(lambda: wire.describe(cluster.addresses[0])[1], "the node to name live nodes")
    with Proxy(cluster.addresses[0]) as proxy:
        free, bound = connect(form, proxy.address), connect(form, proxy.address, discover=False)
        for db in (free, bound):
            db.get("k/a")
    free.put("k/a", "1")
    with pytest.raises(shardd.UnavailableError):
        bound.get("k/a", timeout=1)


def test_clients_work_behind_a_port_while_the_nodes_own_address_hangs(forms, tmp_path, stack, connect):
    node = stack.enter_context(Cluster(tmp_path, 1))
    advertised, forwarded = (stack.enter_context(Proxy(node.addresses[0])) for _ in range(2))
    node.node_flags = [f"--advertise={advertised.address}"]
    node.start(0)
    node.ctl("init", node.addresses[0])
    node.wait_healthy()
    advertised.deaf = True
    clients = [connect(form, forwarded.address) for form in forms.values()]
    sums = []
    for _ in range(3):
        sums += [db.add("k/a", 1) for db in clients]
        forwarded.heal()  # so the clients look for other nodes
    assert sums == list(range(1, 10))


def test_an_idle_client_stays_away_from_a_cluster_that_has_taken_its_address(forms, cluster, other, tmp_path, stack, connect):
    stranger = stack.enter_context(Cluster(tmp_path, 1)).create()
    stranger.ctl("put", "k/theirs", "1")
    proxy = stack.enter_context(Proxy(cluster.addresses[0]))
    clients = [connect(form, proxy.address, discover=False, timeout=1) for form in forms.values()]
    for db in clients:
        db.put("k/a", "at home", timeout=PATIENCE)
    proxy.target = stranger.addresses[0]
    proxy.heal()
    for db in clients:
        with pytest.raises((shardd.UnavailableError, shardd.OutcomeUnknownError)):  # it may not have noticed the break yet
            db.put("k/a", "astray")
        with contextlib.closing(db.watch()) as events:
            assert next(events).kind == "stalled"
    assert "astray" not in stranger.ctl("scan")


def test_writes_keep_their_order_across_nodes(form, cluster, other, stack, connect):
    """The nodes here share a clock, so the versions would rise anyway. The test therefore also looks at the request."""
    proxy = stack.enter_context(Proxy(cluster.addresses[0]))
    db = connect(form, proxy.address, discover=False)
    first = db.put("k/a", "1")
    proxy.target = cluster.addresses[1]
    proxy.heal()
    proxy.sent.clear()
    assert db.put("k/z", "2") > first
    (seen,) = next(request for request in wire.requests_through(proxy) if request[1])[3]
    assert wire.decode(seen)[1][0] >= first


def test_a_client_passes_on_the_highest_version_that_it_has_seen(form, stack, connect):
    nodes = [stack.enter_context(wire.FakeNode(lambda *_: {1: 1})) for _ in range(3)]
    proxy = stack.enter_context(Proxy(nodes[0].address))
    db = connect(form, proxy.address, discover=False)
    sent = []
    for node, seen in zip(nodes, [{1: 2**62 + 5, 2: 1}, {1: 2**62 + 4, 2: 2}, {1: 2**62 + 6, 2: 3}], strict=True):
        node.seen = seen
    for node in [*nodes, nodes[0]]:
        proxy.target = node.address
        proxy.heal()
        proxy.sent.clear()
        db.put("k/a", "1")
        first = next(request for request in wire.requests_through(proxy) if request[1])
        sent.append(b"".join(first[3]))
    assert sent == [b"", *(wire.encode(nodes[highest].seen) for highest in (0, 0, 2))]


def test_a_node_of_an_older_release_is_named_or_avoided(form, cluster, other, stack, connect):
    old = stack.enter_context(wire.FakeNode())
    db = connect(form, old.address)
    for call in (lambda: db.put("k/a", "1"), lambda: db.get("k/a"), lambda: next(db.watch())):
        with pytest.raises(shardd.InvalidError, match="upgrade"):
            call()
    for count in range(1, 9):  # each begins at a random endpoint
        assert connect(form, [old.address, cluster.addresses[0]]).add("k/a", 1) == count


def test_a_further_page_is_not_read_from_the_present(form, stack, connect):
    """Until an upgrade from 0.6 is finalized, pages come without a state token."""

    def one_row(method, request):
        key = request[1][0] if request[1] else b"a"
        row = wire.encode({1: key, 2: b"v", 3: 1})
        return {1: row, 2: 1 if method == wire.MULTI_GET else b"b" * (key == b"a")}

    db = connect(form, stack.enter_context(wire.FakeNode(one_row)).address)
    for read in (lambda: list(db.scan()), lambda: db.get_rows(["a", "b"])):
        with pytest.raises(shardd.InvalidError, match="latest"):
            read()
    for rows in (db.scan(latest=True), db.scan(stale=1), db.get_rows(["a", "b"], stale=1)):
        assert [row.key for row in rows] == [b"a", b"b"]
    assert [row.key for row in db.scan(limit=1)] == [b"a"]
