"""An exported SentenceTransformer gives the embeddings of the trained one."""

import sys
from pathlib import Path

import pytest
from processes import ended, python

pytestmark = pytest.mark.long

SCRIPT = """
    import sys
    from pathlib import Path
    import peft, torch, transformers
    from exports import export, exported, save
    from sentence_transformers import SentenceTransformer, models

    root = Path(sys.argv[1])
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "cat", "sat"]
    config = transformers.BertConfig(
        vocab_size=8, hidden_size=8, num_hidden_layers=1, num_attention_heads=2)
    transformers.BertModel(config).save_pretrained(base := str(root / "bert"))
    transformers.BertTokenizer(vocab=dict(zip(words, range(8)))).save_pretrained(base)

    def build(*more):
        parts = [models.Transformer(base, max_seq_length=5), models.Pooling(8, "cls"), *more]
        return SentenceTransformer(modules=parts, prompts={"q": "sat "}, default_prompt_name="q")

    for kind, flags in {"full": [], "adapter": [], "merged": ["--merge"]}.items():
        model = build(models.Normalize())
        if kind != "full":
            model.add_adapter(peft.LoraConfig(target_modules=["value"]))
        for param in model.parameters():
            if param.requires_grad:
                torch.nn.init.normal_(param)
        save(root / kind, {"model": model})
        folder = exported(root / kind, "--config", base, *flags, name=f"{kind}-out")
        opened = SentenceTransformer(str(folder))
        torch.testing.assert_close(*(one.encode("a cat sat a cat") for one in (opened, model)))

    save(root / "dense", {"model": build(models.Dense(8, 4))})
    done = export(root / "dense", f"{root}/dense-out/", "--config", base)
    assert done.returncode == 2 and "is a custom module" in done.stderr, done
"""


def test_export_has_pooling_normalization_prompts_and_length(ram, tmp_path):
    zoo = str(Path(sys.prefix, "zoo"))
    code, _, errors = ended(python(SCRIPT, tmp_path, fresh=True, PYTHONPATH=zoo), 600)
    assert code == 0, errors
