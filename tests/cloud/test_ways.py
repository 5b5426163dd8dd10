"""A site that reaches the run only through a tunnel, or through a real HTTP proxy."""
import base64
import signal

import net
import pytest
from cloud.ways_rig import PORT, Ways, total

PASSWORD = "s3cret-of-the-proxy"


@pytest.fixture
def ways(workspace):
    if why := net.reason_not():
        pytest.skip(why)
    with Ways(workspace) as made:
        made.block()
        yield made


def ended(ways, process):
    ways.world.wait_for(lambda: process.poll() is not None)
    return process.returncode


def test_two_nodes_join_through_their_tunnels_and_again_without_the_address(ways):
    ways.tunnels()
    ways.hold(7)
    run = ways.start("worker.grace=1s", edge={"nodes": 2, "ranks": 2})
    joins = [ways.join(f"localhost:{PORT}", node=node) for node in (0, 1)]
    ways.reach(7, 3, run, *joins)
    joins[0].send_signal(signal.SIGINT)
    assert [ended(ways, each) for each in joins] == [0, 0], ways.world.story()
    ways.release(7)
    for node in 0, 1:
        ways.join(node=node, again=True)
    ways.world.ends(run)
    assert total(3) in ways.world.output("edge", 1)


def test_all_processes_use_the_proxy_for_other_sites_and_keep_its_password(ways):
    url = f"http://ana:{PASSWORD.replace('-', '%2D')}@{ways.proxy(f'BasicAuth ana {PASSWORD}')}"
    other = {"name": "other", "ranks": 1, "door": f"{ways.home[1]}:{PORT + 1}"}
    run = ways.start(edge={"nodes": 2, "ranks": 2}, more=[other])
    joins = [ways.join(https_proxy=url), ways.join(node=1, HTTPS_PROXY=url)]
    ways.world.ends(run)
    assert [ended(ways, each) for each in joins] == [0, 0]
    assert total(4) in ways.world.output("edge", 1) and not ways.world.notices("restarted")
    asked = {line.split("CONNECT ")[-1].split()[0] for line in ways.proxy_log().splitlines()
             if "HTTP/1.1" in line}
    assert asked == {ways.door, other["door"]}
    assert "proxy" not in ways.world.terminal().replace(str(ways.folder), "")
    secrets = b"s3cret", base64.b64encode(f"ana:{PASSWORD}".encode())
    assert not [path for path in ways.folder.rglob("*") if path.is_file() and path.suffix != ".conf"
                and any(secret in path.read_bytes() for secret in secrets)]


def test_refusals_name_their_cause_and_leave_the_token_valid(ways):
    strict = ways.proxy("ConnectPort 443", port=3129)
    locked = ways.proxy(f"BasicAuth ana {PASSWORD}")
    ways.hold(7)
    run = ways.start("worker.grace=1s")
    good = f"ana:{PASSWORD}@{locked}"
    cases = {
        f"the proxy {strict}: it does not allow this connection (status 403)": strict,
        f"the proxy {locked}: it needs a user name and password (status 407)": locked,
        f"the proxy {locked}: it refused the user name and password": f"ana:wr0ng@{locked}",
        f"the proxy {ways.login[1]}:9: cannot connect": f"{ways.login[1]}:9",
        "a kind of proxy that Viaduct cannot use": f"socks5://ana:wr0ng@{locked}"}
    joins = [ways.join(https_proxy=url, name=f"try-{i}") for i, url in enumerate(cases.values())]
    joins.append(ways.join(https_proxy=good, no_proxy="10.0.0.0/8", name="excluded"))
    assert {ended(ways, each) for each in joins} == {75}
    said = ways.world.terminal()
    assert all(text in said for text in cases) and "wr0ng" not in said, said
    assert said.count(f"no coordinator answers at {ways.door}") == len(joins)

    join = ways.join(https_proxy=good)
    ways.reach(7, 2, run, join)
    join.send_signal(signal.SIGINT)
    assert ended(ways, join) == 0
    join = ways.join(again=True, https_proxy=f"ana:wr0ng@{locked}")     # now the agent is refused
    ways.until(lambda: "refused the user name" in ways.world.terminal()[len(said):], join)
    join.send_signal(signal.SIGINT)
    ended(ways, join)
    ways.release(7)
    ways.join(again=True, https_proxy=good)
    ways.world.ends(run)
    assert total(2) in ways.world.output("edge")


def test_a_direct_way_wins_even_if_the_proxy_was_the_first_to_find_the_run(ways):
    url = ways.proxy()
    ways.hold(7)
    run = ways.start("worker.grace=1s")
    ways.block("del")
    join = ways.join(https_proxy=url)
    ways.reach(7, 2, run, join)
    assert "HTTP/1.1" not in ways.proxy_log()
    join.send_signal(signal.SIGINT)
    assert ended(ways, join) == 0

    # The run seems to be down at both ways. It returns in the proxy's turn.
    ways.block()
    ways.block(hosts=[ways.login])
    join = ways.join(again=True, https_proxy=url)
    ways.until(lambda: "HTTP/1.1" in ways.proxy_log(), join)
    ways.block("del", [*ways.nodes, ways.login])
    ways.release(7)
    ways.world.ends(run)
    assert "proxy@" not in (ways.folder / "join-edge/state/coordinator.addr").read_text()
