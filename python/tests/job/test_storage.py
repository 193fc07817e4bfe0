"""Which checkpoint the first save of an attempt continues, replaces or abandons."""

from __future__ import annotations

import pytest

from tierkeep._job.storage import Action, Point, choose

NEWEST = Point(8, 2)
CONTINUE = (Action.CONTINUE, None)


def back_to(base: Point) -> tuple[Action, Point]:
    return Action.ROLL_BACK, base


#: step, newest, seen, older, the result, and the result if the framework lists its steps.
CASES = {
    "an empty run": (3, None, Point(1), None, CONTINUE, CONTINUE),
    "the next step": (9, NEWEST, None, NEWEST, CONTINUE, CONTINUE),
    "this node lacks the newest": (9, NEWEST, None, Point(5, 1), CONTINUE, CONTINUE),
    "loaded the newest": (9, NEWEST, NEWEST, NEWEST, CONTINUE, CONTINUE),
    "loaded the newest by its step": (9, NEWEST, Point(8), None, CONTINUE, CONTINUE),
    "loaded an abandoned twin": (9, NEWEST, Point(8, 1), NEWEST, *[back_to(Point(8, 1))] * 2),
    "loaded an older step": (9, NEWEST, Point(5), NEWEST, *[back_to(Point(5))] * 2),
    "between two steps": (7, NEWEST, None, Point(6), *[back_to(Point(6))] * 2),
    "between, after a load": (7, NEWEST, Point(5), Point(6), *[back_to(Point(5))] * 2),
    "before all": (4, NEWEST, None, None, (Action.REFUSE, None), (Action.START_OVER, None)),
    "again": (8, NEWEST, None, Point(6), (Action.REPLACE, None), back_to(Point(6))),
    "again, after a load": (
        8,
        NEWEST,
        Point(5),
        None,
        (Action.REPLACE, Point(5)),
        back_to(Point(5)),
    ),
    "the only step again": (
        8,
        NEWEST,
        None,
        None,
        (Action.REPLACE, None),
        (Action.START_OVER, None),
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_choice_of_the_checkpoint_that_a_save_continues(case: str) -> None:
    *facts, unlisted, listed = CASES[case]
    assert choose(*facts, is_listed=False) == unlisted
    assert choose(*facts, is_listed=True) == listed
