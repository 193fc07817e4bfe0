"""The status page in all kinds of states, with data that is made up: what a person reads, and how.

`test_page.py` has it with a real agent. Screenshots go to `build/screenshots`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from browser import PHONE, WIDE, Tab, chromium
from page_data import (
    RUN,
    Canned,
    cluster,
    document,
    eight_nodes,
    finding,
    health,
    history,
    peers,
    rank,
    run_health,
)
from playwright.sync_api import Browser, expect

pytestmark = pytest.mark.system

THREE = ["n1", "n2", "n3"]
SAFE = [100, 100, 90, 90, 0]
FINE = "Every run survives the loss of a node, or of power"
ONE_NODE = finding("warning", "node_loss", "losing n1 would lose the entire run")
AT_RISK = f"{RUN}: {ONE_NODE['text']}"
HOSTILE = '/runs/<img src=x onerror="document.title=`owned`"></h2><script>alert(1)</script>'
HOSTILE_NODE = '"><svg onload=alert(2)>'


def one(**more: Any) -> dict[str, Any]:
    """A node without others, with one rank."""
    return document([rank(**more)], checked=health(run_health([100, 0, 90, 0, 0], ONE_NODE)))


def three(*runs: dict[str, Any], copies: tuple[int, int] = (1, 1), **more: Any) -> dict[str, Any]:
    """Three nodes; the one that is asked has rank 0."""
    checked = health(*runs)
    alive = [node for node in THREE if node not in checked["lost_nodes"]]
    own = rank(peer=100, copies=copies, **more)
    return document([own], cluster(alive), peers=peers(len(alive)), checked=checked)


# Name, data, how bad it is, all of the verdict, more words that are somewhere on the page.
STATES: list[tuple[str, dict[str, Any], str, str, tuple[str, ...]]] = [
    ("no_ranks", document([]), "good", "No runs", ()),
    (
        "no_checkpoint",
        document([rank(ram=None, disk=None, attempt=None)], checked=health(run_health([0] * 5))),
        "good",
        "No checkpoint yet",
        ("rank 0 of 1 here", "not begun"),
    ),
    (
        "one_node",
        one(),
        "warn",
        AT_RISK,
        (
            "any one node nothing",
            "power step 90 saved 11 min ago 10 steps behind",
            "What to do: run tierkeep doctor",
            "on disk step 90 10 steps behind",
            "attempt 1 \u00b7 training",
        ),
    ),
    (
        "two_runs",
        three(run_health(SAFE, ONE_NODE), run_health(SAFE, ONE_NODE, run="/runs/other")),
        "warn",
        f"{AT_RISK}. Problems in 1 more run",
        ("/runs/other", "2 runs (2 shards)"),
    ),
    ("ram_only", one(disk=None, carrying=100), "warn", AT_RISK, ("none step 100 on its way",)),
    (
        "bucket_behind",
        one(bucket="s3://b/r", object_step=60, sending=90),
        "warn",
        AT_RISK,
        ("in the bucket step 60 step 90 on its way",),
    ),
    (
        "disk_full",
        three(run_health(SAFE, finding("warning", "disk_fails", "no space left")), trouble="full"),
        "warn",
        f"{RUN}: saves do not reach the disk",
        ("No space left", "on disk step 90 writes fail"),
    ),
    (
        "bucket_away",
        one(bucket="s3://b/r", object_trouble="403 Forbidden", object_trouble_s=300.0),
        "warn",
        AT_RISK,
        ("rank 0: the bucket has not answered for 5 min: 403 Forbidden",),
    ),
    (
        "trainer_gone",
        one(pid=None, gone_s=130.0),
        "warn",
        AT_RISK,
        ("0 of 1 trainer alive", "rank 0: its trainer has been gone for 2 min"),
    ),
    (
        "healthy",
        three(run_health(SAFE)),
        "good",
        FINE,
        ("on other nodes step 100 up to date", "3 agents alive, as n1 sees it", "n1 (this one)"),
    ),
    (
        "copy_on_its_way",
        three(run_health([100, 90, 90, 90, 0], critical_nodes={"n1": 90})),
        "good",
        FINE,
        (f"{RUN} would lose 10 steps",),
    ),
    (
        "fewer_copies",
        three(run_health(SAFE), copies=(1, 2)),
        "warn",
        "Some ranks have fewer replicas than configured",
        ("on other nodes step 100 replicas missing", "rank 0: 1 of 2 replicas on other nodes"),
    ),
    (
        "one_did_not_answer",
        three(run_health(SAFE, finding("warning", "no_answer", "no answer from n2"))),
        "warn",
        f"{RUN}: some nodes do not answer",
        ("No answer from n2", "not known"),
    ),
    (
        "check_failed",
        document([rank(trouble="full")], cluster(THREE), trouble="a disk hangs"),
        "warn",
        "Could not check the runs: a disk hangs",
        ("rank 0: nothing goes to disk: full", "not known"),
    ),
    (
        "lost_and_repaired",
        three(run_health(SAFE, lost_nodes=["n3"])),
        "good",
        f"{FINE}. Lost: n3",
        ("2 agents alive, 1 lost, as n1 sees it", "n3 (lost)"),
    ),
    (
        "lost_with_its_ranks",
        three(run_health([0] * 5, finding("critical", "unrestorable", "gone"), lost_nodes=["n3"])),
        "bad",
        f"{RUN}: gone",
        ("No step can be restored now", "on disk step 90 incomplete now", "may still need"),
    ),
    (
        "certificate",
        document([], checked=health(findings=[finding("critical", "certificate", "expired")])),
        "bad",
        "Expired",
        ("Problems of nodes",),
    ),
    (
        "replaced",
        document([], cluster(THREE, replaced=True, refused_packets=1), peers=peers(3)),
        "bad",
        "Another agent, which began later, has this node's name",
        ("Refused 1 gossip packet without this cluster's key",),
    ),
    (
        "leaving",
        document([], cluster(THREE, leaving={"n3": "Karpenter"}), leaving="it is cordoned"),
        "good",
        "No runs",
        ("This node is leaving: it is cordoned.", "leaving: Karpenter"),
    ),
    (
        "no_job",
        document(
            [],
            cluster(THREE),
            peers=peers(3, shards=2),
            checked=health(run_health(SAFE, is_running=False)),
        ),
        "good",
        FINE,
        ("no job", "if you lose a process step 100", "2 shards (6.0 GiB) for ranks"),
    ),
    (
        "hostile",
        three(
            run_health(
                SAFE,
                finding("critical", "power_loss", f"<b>{HOSTILE_NODE}</b>"),
                run=HOSTILE,
                lost_nodes=[HOSTILE_NODE],
            ),
            destination=HOSTILE,
            trouble=HOSTILE_NODE,
        ),
        "bad",
        f"{HOSTILE}: <b>{HOSTILE_NODE}</b>. Lost: {HOSTILE_NODE}",
        (f"rank 0: nothing goes to disk: {HOSTILE_NODE}",),
    ),
]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def canned() -> Iterator[Canned]:
    canned = Canned()
    yield canned
    canned.close()


@pytest.fixture(scope="module")
def shared(browser: Browser) -> Iterator[Tab]:
    tab = Tab(browser)
    yield tab
    tab.close()


def words(tab: Tab) -> str:
    """All that is on the page, on one line."""
    return " ".join(tab.text("body").split())


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("data", "how", "verdict", "more"), [s[1:] for s in STATES], ids=[s[0] for s in STATES]
)
def test_status_page_shows_the_expected_text_in_each_state(
    shared: Tab,
    canned: Canned,
    data: dict[str, Any],
    how: str,
    verdict: str,
    more: tuple[str, ...],
) -> None:
    canned.data = data
    shared.requests.clear()
    shared.open(canned.url)
    banner = shared.page.locator("#verdict")
    expect(banner).to_have_text(verdict)
    expect(banner).to_have_class(f"verdict {how}")
    found = words(shared)
    assert all(text in found for text in more), found
    assert not any(word in found for word in ("undefined", "NaN", "null", "[object")), found
    assert shared.page.title().startswith("tierkeep: ")
    assert shared.page.locator("img").count() == 0 and shared.complaints == []
    assert all(url.startswith(canned.url) for url in shared.requests), shared.requests


def test_status_page_omits_unknown_node_details(shared: Tab, canned: Canned) -> None:
    canned.data = next(s[1] for s in STATES if s[0] == "one_did_not_answer")
    shared.open(canned.url)
    for node in ("n1", "n2", "n3"):
        expect(shared.page.locator(f"[data-node={node}] td").nth(3)).to_have_text("not known")


def test_status_page_shows_the_error_of_a_failing_agent(browser: Browser, canned: Canned) -> None:
    canned.data = "the host did not answer within 5 s\n"
    tab = Tab(browser)
    tab.page.goto(canned.url)
    banner = tab.page.locator("#verdict")
    expect(banner).to_have_text("The agent does not answer: the host did not answer within 5 s")
    assert tab.text("main") == ""
    # It goes on asking.
    canned.data = one()
    expect(banner).to_have_text(STATES[2][3], timeout=60_000)
    assert tab.page.title().startswith("tierkeep: 127.0.0.1")
    tab.close()


def test_status_page_lists_each_rank_and_keeps_it_expanded_on_refresh(
    browser: Browser, canned: Canned
) -> None:
    canned.data = eight_nodes()
    tab = Tab(browser)
    tab.open(canned.url)
    tab.page.get_by_text("each rank").click()
    row = tab.page.locator("[data-rank='5'] td")
    expect(row).to_have_text(["5", "pid 4716", "4820", "4800", "4810", "4740"])
    canned.data["status"]["ranks"][5] |= {"ram_step": 4830, "pid": None}
    wanted = ["5", "gone", "4830", "4800", "4810", "4740"]
    expect(row).to_have_text(wanted, timeout=60_000)
    assert row.first.is_visible()
    assert tab.page.evaluate("document.activeElement.textContent") == "each rank"
    tab.close()


LOOKS: dict[str, dict[str, Any]] = {
    "cluster": eight_nodes(),
    "node": one() | {"history": {RUN: history()}},
    "trouble": next(s[1] for s in STATES if s[0] == "disk_full"),
    "hostile": next(s[1] for s in STATES if s[0] == "hostile"),
}


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("size", ["phone", "wide"])
@pytest.mark.parametrize("name", LOOKS)
def test_status_page_is_legible(
    browser: Browser, canned: Canned, name: str, size: str, scheme: str
) -> None:
    canned.data = LOOKS[name]
    phone = {"viewport": PHONE, "device_scale_factor": 2, "is_mobile": True, "has_touch": True}
    tab = Tab(browser, color_scheme=scheme, **(phone if size == "phone" else {"viewport": WIDE}))
    tab.open(canned.url)
    for details in tab.page.locator("summary").all():
        details.click()
    tab.screenshot(f"{name}-{size}-{scheme}")
    looked = tab.look()
    assert looked["wide"] == (PHONE if size == "phone" else WIDE)["width"]
    assert looked["scroll"] <= looked["wide"] and looked["out"] == []
    faint = [text for text in looked["texts"] if text["contrast"] < 4.5]
    small = [text for text in looked["texts"] if text["px"] < 12]
    assert len(looked["texts"]) > 10 and faint == [] and small == []
    dark = tab.page.evaluate("getComputedStyle(document.body).backgroundColor")
    assert dark == ("rgb(20, 23, 26)" if scheme == "dark" else "rgb(251, 251, 249)")
    assert tab.complaints == []
    tab.close()
