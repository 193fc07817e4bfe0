//! What must be true of a run while nobody is at it. Only read: nothing here may finish what a job left half
//! done.

use tierkeep::{
    Error,
    catalog::resume_point::ResumeRequest,
    format::paths::CheckpointKey,
    restore::{
        reader::Reader,
        verify::{Depth, Finding, Severity, verify, verify_records},
    },
};

/// Every copy that a manifest speaks for is good in every byte, be its checkpoint complete or not;
/// a sealed one is complete. Attempt records too.
pub fn assert_run_is_intact(reader: &Reader) {
    let (records, all) = verify_records(reader).expect("records");
    let mut wrong = serious(&records.findings);
    let run_id = records.good.first().map(|r| r.run_id);
    for found in all.iter().filter(|f| !f.deleted()) {
        let verdict = verify(reader, found, run_id.as_ref(), Depth::Bytes, &|_| ());
        wrong.extend(serious(&verdict.findings));
        if found.sealed() && !verdict.is_good() {
            wrong.push(format!("{} is sealed, but not whole", found.key));
        }
    }
    assert!(wrong.is_empty(), "damaged, and nobody damaged it: {wrong:#?}");
}

fn serious(findings: &[Finding]) -> Vec<String> {
    let serious = findings.iter().filter(|f| f.gravity != Severity::Note);
    serious.map(|f| format!("{}: {} ({:?})", f.file, f.why, f.gravity)).collect()
}

/// The checkpoint that a resume would take; it passes none over.
pub fn newest(reader: &Reader, world: u32) -> Option<CheckpointKey> {
    match reader.choose(&ResumeRequest::default()) {
        Ok((key, savers, skipped)) => {
            assert!(skipped.is_empty(), "passed over: {skipped:?}");
            assert_eq!(savers, (0..world).collect::<Vec<_>>());
            Some(key)
        }
        Err(Error::NotFound { what }) => {
            assert!(what.starts_with("a complete checkpoint"), "{what}");
            None
        }
        Err(e) => panic!("{}", e.chain()),
    }
}
