"""Returns data loaders to the row at which a checkpoint was saved.

`data.Data` counts epochs and batches for `Checkpointer.loop`. It chooses a reader for the data:

| Reader | Data | How it returns to a batch |
|---|---|---|
| `readers.ByIndex` | a sequence | It begins at that index. |
| `sampled.BySampler` | a plain `DataLoader` | It drops the used indices of the sampler. |
| `stateful` | data with a state | It loads the state. |
| `wrapped.ByInnerLoaders` | an object around loaders | It repeats their passes, or moves them. |
| `endless.ByGenerator` | a generator | It runs it again, and repeats its loaders' passes. |
| `of_tensorflow.ByTfIterator` | a `tf.data.Dataset` | It loads the state of its iterator. |
| `replayed.ByIterator` | anything else | It reads the epoch again. |

A reader that cannot show that it has found the row has a `doubt`, which becomes the one warning.

In Accelerate and Lightning the framework iterates, and `followed.Followed` gives it the batches of
the same readers. `libraries` and `of_accelerate` have what is special about a library's loaders.
"""
