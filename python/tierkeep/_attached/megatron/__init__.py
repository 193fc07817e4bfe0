"""Attaches to the trainer of Megatron-LM. `tierkeep.megatron` is for scripts that save by hand.

Megatron has a kind of checkpoint that it calls local: each rank hands its own shards to a manager,
and takes the same shards back. tierkeep's steps are of that kind, so Megatron itself decides what
belongs to the state, and loads it.

| module | job |
|---|---|
| `trainer` | wraps the trainer's functions, and tells the run of each step |
| `choice` | which checkpoint the flags ask for |
| `native` | the folder of Megatron's own checkpoints |
| `state` | turns a sharded state dict into a state for a Checkpointer, and back |
| `loader_files` | the state of an external data loader |
| `_compat` | the releases that fit, and Megatron's private names |
"""
