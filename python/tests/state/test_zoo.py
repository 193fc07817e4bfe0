"""Real optimizers, schedulers and modules resume as they do with `torch.load` (see zoo/)."""

from __future__ import annotations

from fnmatch import fnmatchcase

import pytest
import zoo
from zoo.verdicts import FAILURES, Result, Verdict, report

pytestmark = pytest.mark.long

SAMPLE = [
    "optim/LBFGS", "scheduler/SequentialLR", "module/prune", "module/LazyLinear",
    "quantization/qat", "ema/EMA", "pytorch_optimizer/SOAP", "pytorch_optimizer/Lookahead",
    "schedulefree/AdamWScheduleFree", "muon/SingleDeviceMuon", "torchao/AdamW8bit",
    "reached/inner", "reached/pruned",
]  # fmt: skip
FAULTS = {
    "fault/flip_bit": Verdict.DIFFERENT,
    "fault/copy_weight": Verdict.DIFFERENT,
    "fault/reload": Verdict.LOADED_TWICE,
    "fault/refuse": Verdict.REFUSED_AT_RESUME,
}
NEEDS_GPU = [
    "timm/bnb*", "timm/fused*", "torchao/CPUOffloadOptimizer", "torchao/Float8*Activation*",
    "torchao/Int4WeightOnlyConfig",
]  # fmt: skip
HAS_NO_STATE_DICT = [
    f"pytorch_optimizer/{kind}Scheduler" for kind in ("Cosine", "Linear", "Poly", "Proportion")
]


@pytest.fixture(scope="module")
def sample() -> list[Result]:
    return zoo.run([*SAMPLE, *FAULTS])


@pytest.mark.parametrize("name", SAMPLE)
def test_sample_of_library_objects_resumes_bit_for_bit(sample: list[Result], name: str) -> None:
    results = [result for result in sample if result.name == name]
    assert {result.verdict for result in results} == {Verdict.EQUAL}, report(results)


@pytest.mark.parametrize("name", FAULTS)
def test_resume_test_harness_detects_a_deliberately_faulty_restore(
    sample: list[Result], name: str
) -> None:
    assert {result.verdict for result in sample if result.name == name} == {FAULTS[name]}
    assert FAULTS[name] in FAILURES


def test_every_library_object_resumes_correctly_or_is_refused_early() -> None:
    def has_failed(result: Result) -> bool:
        if result.verdict is Verdict.CANNOT_TRAIN:
            return not any(fnmatchcase(result.name, one) for one in NEEDS_GPU + HAS_NO_STATE_DICT)
        return result.verdict in FAILURES

    failed = list(filter(has_failed, zoo.run(["*"])))
    assert not failed, report(failed)
