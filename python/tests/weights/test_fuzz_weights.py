"""Fuzzes the reader of `.safetensors` files of other programs, which `init_from` names.

It is the only parser in Python. Those in Rust have their fuzzers in fuzz/.
"""

import json
import os
import tempfile

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import tierkeep
from tierkeep._weights._files import _Safetensors

GOOD = {"dtype": "F32", "shape": [2, 2], "data_offsets": [0, 16]}

NUMBERS = st.one_of(st.integers(-1, 17), st.integers(), st.floats(), st.booleans())
ANY = st.recursive(
    st.one_of(st.none(), NUMBERS, st.text(max_size=4), st.sampled_from(["F32", "F4", "U8"])),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from([*GOOD]), inner),
    max_leaves=6,
)
CHANGES = st.dictionaries(st.sampled_from([*GOOD]), st.lists(NUMBERS, max_size=3) | ANY, max_size=2)
HEADERS = st.one_of(
    st.builds(lambda changes: json.dumps({"w": GOOD | changes}).encode(), CHANGES),
    st.builds(lambda header: json.dumps(header).encode(), ANY),
    st.binary(max_size=20),
)


@pytest.mark.long
@settings(max_examples=10 * int(os.environ.get("TIERKEEP_MODEL_CASES", "30")), deadline=None)
@given(HEADERS, st.sampled_from([0, 0, 0, -1, 1, 1 << 62]))
@example(json.dumps({"w": GOOD}).encode(), 0)
@example(json.dumps({"w": GOOD | {"shape": [float("inf")]}}).encode(), 0)
def test_fuzzed_header_gives_correct_bytes_or_a_tierkeep_error(header, length_off_by):
    data = np.arange(4, dtype=np.float32).tobytes()
    length = max(0, len(header) + length_off_by).to_bytes(8, "little")
    with tempfile.NamedTemporaryFile(suffix=".safetensors") as file:
        file.write(length + header + data)
        file.flush()
        target = np.zeros(4, np.float32)
        try:
            weights = _Safetensors(file.name)
            if "w" not in weights.tensors:
                return
            weights.check("w", target.nbytes)
            weights.fill([("w", target)])
        except tierkeep.TierkeepError:
            assert (header, length_off_by) != (json.dumps({"w": GOOD}).encode(), 0)
            return
    assert target.tobytes() in header + data
