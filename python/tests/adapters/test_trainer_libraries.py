"""The trainers of TRL and sentence-transformers end as they do without tierkeep."""

import sys
from pathlib import Path

import pytest
from processes import ended, python

MODEL = """
    import sys
    import datasets, sentence_transformers as st, torch, transformers, trl
    from tierkeep._job import overrides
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
"""
STATELESS = """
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
            modules.update(map(overrides.module_of, overrides.of(trainer, name)))
        train = trainer.train
        trainer.train = lambda path: train(path)  # A script's own `train` could read files.
        keeper = run and CheckpointCallback(run)
        trainer.train(keeper and keeper.newest(trainer))
        assert not keeper or keeper._start.subclass.are_needed == (make is adaptive_grpo), make
        return trainer.model.state_dict()

    for make in (sft, dpo, grpo, adaptive_grpo, sentences):
        run = f"{root}/{make.__name__}"
        job(make, 2, run)
        torch.testing.assert_close(job(make, 4, run), job(make, 4), rtol=0, atol=0, msg=run)
    assert modules == set(_files._STATELESS), modules
"""
REFERENCES = """
    import contextlib, logging, peft, pytest, tierkeep

    transformers.LlamaForCausalLM(config).save_pretrained(tuned := f"{root}/tuned")
    tokenizer.save_pretrained(tuned)
    load, warnings = transformers.LlamaForCausalLM.from_pretrained, []
    logging.getLogger("tierkeep").addHandler(handler := logging.Handler(logging.WARNING))
    handler.emit = lambda record: warnings.append(record.getMessage())

    def with_adapter(seed):
        torch.manual_seed(seed)
        return peft.get_peft_model(load(base), peft.LoraConfig(r=2, init_lora_weights=False))

    with_adapter(1).save_pretrained(adapter := f"{root}/lora")

    class Kill(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 4:
                raise InterruptedError

    def job(name, model, reference, args, kills=False, **options):
        args = trl.DPOConfig(
            f"{root}/{name}-out", max_steps=6, per_device_train_batch_size=2, bf16=False,
            learning_rate=0.01, save_steps=3, use_cpu=True, report_to="none", **args)
        trainer = trl.DPOTrainer(
            model, reference and load(reference), args, processing_class=tokenizer,
            train_dataset=rows(prompt="a", chosen=" cat", rejected=" sat"),
            callbacks=[Kill()] if kills else [])
        keeper = options and CheckpointCallback(f"{root}/{name}", **options)
        with contextlib.suppress(InterruptedError):
            trainer.train(keeper.newest(trainer) if keeper else None)
        assert not warnings, (name, warnings)
        if keeper and keeper.ckpt:
            keeper.ckpt.close()
            warnings.clear()
        return trainer.model.state_dict()

    def from_config():
        return transformers.LlamaForCausalLM(transformers.AutoConfig.from_pretrained(base))

    transformers.LlamaForCausalLM(config).save_pretrained(other := f"{root}/other")
    sync = {"sync_ref_model": True, "ref_model_sync_steps": 2}
    initialized, of_adapter = {"init_from": tuned}, {"init_from": adapter}
    # The plain script's model, ours, the reference, the trainer's options, and ours.
    jobs = {
        "synced": (base, lambda: base, None, sync, {}),
        "initialized": (tuned, lambda: base, None, {}, initialized),
        "both": (tuned, lambda: base, None, sync, initialized),
        "from config": (tuned, from_config, None, {}, initialized),
        "other reference": (tuned, lambda: base, other, {}, initialized),
        "adapter": (with_adapter(1), lambda: with_adapter(2), None, {}, of_adapter),
        "only adapter": (
            with_adapter(1), lambda: with_adapter(2), None, {},
            {**of_adapter, "trainable_only": True}),
    }
    for name, (model, make, reference, args, options) in jobs.items():
        expected = job("plain", model, reference, args)
        for kills in (True, False):
            found = job(name, make(), reference, args, kills, every=2, **options)
        torch.testing.assert_close(found, expected, rtol=0, atol=0, msg=name)
    with pytest.raises(tierkeep.InvalidError, match="turn precompute_ref_log_probs off"):
        job("early", base, None, {"precompute_ref_log_probs": True}, **initialized)
"""


@pytest.mark.long
@pytest.mark.parametrize("jobs", [STATELESS, REFERENCES], ids=["stateless", "references"])
def test_trainers_resume_exactly(ram, tmp_path, jobs):
    variables = {
        "PYTHONPATH": str(Path(sys.prefix, "zoo")),
        "HF_HOME": str(tmp_path / "cache"),
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
    }
    code, _, errors = ended(python(MODEL + jobs, tmp_path, fresh=True, **variables), 600)
    assert code == 0, errors[-3000:]
