"""A tiny MaxText job with Grain. All paths are relative to the working directory.

    python -m maxtext_job data
    python -m maxtext.trainers.pre_train.train job.yml
    python -m maxtext_job weights

CPUs need no stand-in, only `DECOUPLE_GCLOUD=TRUE` and the settings in `ON_CPU`. MaxText may ask a
cloud's metadata address, so run it in a network namespace without a route out.
"""

import json
import logging
import re
import sys
from pathlib import Path

import pretraining_job as job

ON_CPU = {"hardware": "cpu", "attention": "dot_product", "dtype": "float32"}
MODEL = {
    "base_emb_dim": 24, "base_mlp_dim": 48, "base_num_decoder_layers": 1, "head_dim": 8,
    "base_num_query_heads": 3, "base_num_kv_heads": 3, "vocab_size": job.VOCABULARY,
    "max_target_length": 16, "max_prefill_predict_length": 8,
}  # fmt: skip
DATA = {
    "dataset_type": "grain", "grain_train_files": "data.array_record", "grain_worker_count": 0,
    "grain_num_threads": 1, "grain_prefetch_buffer_size": 2, "tokenize_train_data": False,
    "tokenizer_path": "src/maxtext/assets/tokenizers/tokenizer.llama2", "per_device_batch_size": 1,
}  # fmt: skip
TRAINING = {
    "base_config": "base.yml", "run_name": "tiny", "learning_rate": 0.001,
    "steps": job.LAST_STEP + 1,  # MaxText counts from 0.
    "checkpoint_period": job.NATIVE_EVERY, "sharding_tolerance": 0.3, "log_config": False,
    "enable_tensorboard": False, "enable_goodput_recording": False, "monitor_goodput": False,
    "jax_cache_dir": "", "jax_distributed_initialization_timeout": 900,
}  # fmt: skip


def hold_when_logging():
    """MaxText has no callbacks, so the test holds it in its log."""
    make_record = logging.getLogRecordFactory()

    def make_record_and_hold(*args, **kwargs):
        record = make_record(*args, **kwargs)
        if completed := re.match(r"completed step: (\d+)", str(record.msg)):
            # The trainer logs a step after it has saved the next.
            job.hold(int(completed[1]) + 1)
        return record

    logging.setLogRecordFactory(make_record_and_hold)


def write_data():
    from array_record.python.array_record_module import ArrayRecordWriter
    from maxtext.input_pipeline.protos import example_pb2

    writer = ArrayRecordWriter("data.array_record", "group_size:1")
    for tokens in job.documents():
        example = example_pb2.Example()
        example.features.feature["text"].int64_list.value.extend(tokens)
        writer.write(example.SerializeToString())
    writer.close()
    output = {"base_output_directory": str(Path("out").resolve())}
    Path("job.yml").write_text(json.dumps(ON_CPU | MODEL | DATA | TRAINING | output))
    Path("sitecustomize.py").write_text("import maxtext_job\nmaxtext_job.hold_when_logging()\n")


def read_weights():
    """With the loader that decoding uses."""
    import jax
    from flax import nnx
    from maxtext.configs import pyconfig
    from maxtext.utils import model_creation_utils

    step = Path(f"out/tiny/checkpoints/{job.LAST_STEP}/items").resolve()
    options = [f"load_parameters_path={step}", "skip_jax_distributed_system=true"]
    model, _ = model_creation_utils.from_pretrained(pyconfig.initialize(["", "job.yml", *options]))
    leaves = jax.tree.leaves_with_path(nnx.state(model, nnx.Param))
    job.write_hashes({jax.tree_util.keystr(path): array for path, array in leaves})


if __name__ == "__main__":
    {"data": write_data, "weights": read_weights}[sys.argv[1]]()
