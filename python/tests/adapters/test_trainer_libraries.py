"""The trainers that `_files._STATELESS` lists resume without a checkpoint of their own."""

import sys
from pathlib import Path

import pytest
from processes import ended, python

SCRIPT = """
    import sys
    import datasets, sentence_transformers as st, torch, transformers, trl
    from tierkeep.transformers import _overrides
    from tierkeep.transformers import _files
    from tierkeep.transformers import CheckpointCallback

    root = sys.argv[1]
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "cat", "sat"]
    tokenizer = transformers.BertTokenizer(vocab=dict(zip(words, range(8))), eos_token="[SEP]")
    config = transformers.LlamaConfig(
        vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=1,
        num_attention_heads=2)
    transformers.LlamaForCausalLM(config).save_pretrained(base := f"{root}/base")
    tokenizer.save_pretrained(base)

    def rows(**row):
        return datasets.Dataset.from_list([row] * 8)

    def sft(**args):
        return trl.SFTTrainer(base, trl.SFTConfig(**args), train_dataset=rows(text="a cat sat"))

    def dpo(**args):
        data = rows(prompt="a", chosen=" cat", rejected=" sat")
        return trl.DPOTrainer(base, args=trl.DPOConfig(**args), train_dataset=data)

    def grpo(**args):
        args = trl.GRPOConfig(num_generations=2, max_completion_length=3, **args)
        reward = lambda completion_ids, **_: [float(sum(one)) for one in completion_ids]
        return trl.GRPOTrainer(base, reward, args, train_dataset=rows(prompt="a"))

    def adaptive_grpo(**args):
        return grpo(use_adaptive_entropy=True, entropy_target=9.0, **args)

    def sentences(**args):
        args = st.SentenceTransformerTrainingArguments(**args)
        data = datasets.Dataset.from_list(
            [{"one": "a", "other": words[5 + n], "score": n / 2} for n in range(2)])
        return st.SentenceTransformerTrainer(st.SentenceTransformer(base), args, data)

    modules = set()

    def job(make, steps, run=None):
        trainer = make(
            output_dir=f"{root}/out", max_steps=steps, per_device_train_batch_size=2, bf16=False,
            learning_rate=0.01, lr_scheduler_type="constant", save_strategy="no", use_cpu=True,
            report_to="none")
        for name in ("_save", "_save_checkpoint"):
            modules.update(map(_overrides.module_of, _overrides.of(trainer, name)))
        train = trainer.train
        trainer.train = lambda path: train(path)  # A script's own `train` could read files.
        keeper = run and CheckpointCallback(run)
        trainer.train(keeper and keeper.newest(trainer))
        assert not keeper or keeper._subclass.are_needed == (make is adaptive_grpo), make
        return trainer.model.state_dict()

    for make in (sft, dpo, grpo, adaptive_grpo, sentences):
        run = f"{root}/{make.__name__}"
        job(make, 2, run)
        torch.testing.assert_close(job(make, 4, run), job(make, 4), rtol=0, atol=0, msg=run)
    assert modules == set(_files._STATELESS), modules
"""


@pytest.mark.long
def test_listed_trainers_resume_exactly(ram, tmp_path):
    variables = {
        "PYTHONPATH": str(Path(sys.prefix, "zoo")),
        "HF_HOME": str(tmp_path / "cache"),
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
    }
    code, _, errors = ended(python(SCRIPT, tmp_path, fresh=True, **variables), 600)
    assert code == 0, errors[-3000:]
