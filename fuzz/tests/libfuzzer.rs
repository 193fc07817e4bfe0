//! libFuzzer's entry. `TIERKEEP_FUZZ` names the target; `fuzz/run.sh` sets it.
#![no_main]

use std::sync::LazyLock;

use tierkeep_fuzz::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let wanted = std::env::var("TIERKEEP_FUZZ").unwrap_or_default();
    TARGETS.iter().find(|(name, _)| *name == wanted).expect("TIERKEEP_FUZZ names no target").1
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| TARGET(input));
