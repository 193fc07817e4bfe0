//! One step by hand: `tierkeep put`, and `tierkeep restore` for a run of files.

use std::{io::Write, path::Path};

use tierkeep::{
    Target,
    restore::{fill::ShardRestore, shard::ShardReader},
};

use super::{
    finished::missing_rank_files,
    launcher,
    layout::{Folder, rank_files},
    listing::{Listing, check_closed, check_formats, count_files, list},
    messages::{At, Result, failure, warn},
    rank::{self, Rank},
    shard::{FileShard, Index},
    unpack::Merged,
};
use crate::{
    cli::{Cli, Put},
    exit::OK,
    text,
};

pub(crate) fn put(cli: &Cli, args: &Put, out: &mut dyn Write) -> Result<i32> {
    let step = args.step;
    let position = launcher::position(&args.job, &[])?;
    let config = rank::configure(cli, &args.job)?;
    let path = args.path.canonicalize().at("open", &args.path)?;
    let (dir, name) = (path.parent().zip(path.file_name().and_then(|name| name.to_str())))
        .filter(|_| !rank::real_home(&config).starts_with(&path))
        .ok_or_else(|| failure("PATH must have a name in UTF-8, and must not contain RUN"))?;
    let mut folder = Folder::new(dir.into());
    if let Some(number) = folder.number_in(name).filter(|number| *number != step) {
        warn(format_args!(
            "{name} is saved as step {step}, but `tierkeep run` takes it for {number}"
        ));
    }
    if folder.candidate(name).is_none()
        && let Some(inner) = Folder::new(path.clone()).scan(0).unwrap_or_default().first()
    {
        warn(format_args!(
            "{name} is saved as one step, but contains {}: if that is the step, give it as PATH",
            inner.name
        ));
    }
    if let Some(nodes) =
        launcher::nodes_in_variables().filter(|it| it != "1" && args.job.nodes.is_none())
    {
        warn(format_args!(
            "only this node's files are saved, but the job has {nodes} processes or nodes: if each \
             has a folder of its own, run this on each with --nodes"
        ));
    }
    let mut rank = Rank::open((&args.job, config), &position, dir, &format!("{step} {name:?}"))?;
    let mut save = || {
        let index = rank.group.all_succeed(finished(&mut folder, name))?;
        let own = rank.owns_folder().then(|| rank_files(dir, &index.entries, false));
        let parts = rank.group.gather(own)?;
        if let Some(why) = missing_rank_files(&Vec::from_iter(parts.iter().flatten())) {
            return Err(failure(why));
        }
        if let Some(found) = rank.resume(Target::Newest)? {
            let newest = found.step().0;
            drop(ShardRestore::of(found)); // Copies wait until the restore has ended.
            if newest >= step {
                return Err(failure(format!(
                    "the run is already at step {newest}, so {name} was not read: `tierkeep ls` shows \
                     what the run has, and a newer step needs a higher STEP"
                )));
            }
        }
        let changed = || failure(format!("{name} changed while it was being read: try again"));
        rank.save(step, dir, &index, &Listing::new(), drop)?.then_some(index).ok_or_else(changed)
    };
    let saved = save();
    let closed = rank.close(true);
    let index = saved.and_then(|index| closed.map(|()| index))?;
    if cli.json {
        let files = count_files(&index.entries);
        let bytes = index.bytes();
        text::json(out, &serde_json::json!({"step": step, "files": files, "bytes": bytes}))?;
    }
    Ok(OK)
}

fn finished(folder: &mut Folder, name: &str) -> Result<Index> {
    let entries = list(&folder.path, name)?;
    if count_files(&entries) == 0 {
        return Err(failure(format!("{name} has no files")));
    }
    check_closed(&folder.path.join(name))?;
    check_formats(&folder.path, &entries)?;
    folder.scan(u64::MAX)?;
    let index = Index { name: name.into(), entries, pointers: folder.pointers(name) };
    index.check().map(|()| index)
}

/// Writes the trainer's files into the folder `to`. Returns the step's name there, and its size.
pub(crate) fn restore_files(shards: Vec<ShardReader>, to: &Path) -> Result<(String, u64)> {
    let write = |merged: &Merged<'_>, to: &Path| {
        if merged.write(to)? {
            merged.write_pointers(to)
        } else {
            Err(failure(format!(
                "{} exists with other content: give another folder as --to",
                to.join(&merged.index.name).display()
            )))
        }
    };
    let shards = shards.into_iter().map(FileShard::open).collect::<Result<Vec<_>>>()?;
    let merged = Merged::of(&shards)?;
    write(&merged, to)?;
    for shard in &shards {
        if let Some(file) = merged.conflict(shard, to)? {
            let node = shard.rank;
            let own = to.join(format!("node-{}", shard.rank));
            write(&Merged::of(std::slice::from_ref(shard))?, &own)?;
            warn(format_args!(
                "node {node} has another {file}: its files are in {}",
                own.display()
            ));
        }
    }
    Ok((merged.index.name.clone(), merged.index.bytes()))
}
