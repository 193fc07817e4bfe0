"""`test_contract` for Megatron-LM, which needs the environment of `make test-pretraining`."""

import pytest
from test_contract import check_contract

pytestmark = pytest.mark.long


@pytest.mark.parametrize("ranks", [1, 2])
def test_megatron_meets_each_event(run, monkeypatch, ranks):
    check_contract(run, monkeypatch, "Megatron", is_launched=True, ranks=ranks)
