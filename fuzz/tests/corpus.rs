//! Replays the inputs that the fuzzers have kept, among them all that ever found a bug.

use std::{fs, panic::catch_unwind, path::Path};

#[test]
fn no_input_of_a_corpus_makes_a_parser_panic() {
    let mut failed = Vec::new();
    for (name, target) in tierkeep_fuzz::TARGETS {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
        let files: Vec<_> =
            fs::read_dir(folder).unwrap().map(|file| file.unwrap().path()).collect();
        assert!(!files.is_empty(), "{name} has no corpus");
        let panics = |file: &_| {
            let input = fs::read(file).unwrap();
            catch_unwind(|| target(&input)).is_err()
        };
        failed.extend(files.into_iter().filter(panics));
    }
    assert!(failed.is_empty(), "{failed:#?}");
}
