//! `tierkeep inspect`: shows the tensors and values of a checkpoint, and which copies there are.

use std::collections::BTreeMap;

use serde::Serialize;
use tierkeep::{
    catalog::availability::ShardLook,
    error::Error,
    format::manifest::{
        Meta, ShardManifest, TensorEntry, replicated::ReplicatedTensor, script::Parent,
    },
    restore::{
        gather::packed::{PackedReader, stored_tree, unpacked_tree},
        reader::{Overview, Reader, StepInfo},
        shard::{ShardReader, meta_of},
    },
    state::{packed, value::Value},
    util::glob,
    util::text::shell_word,
};

use super::{Context, branch_in_words, no_run, no_step, state_text, state_word};
use crate::{
    cli::Inspect,
    exit::{Failure, NOT_FOUND, OK, code_of, print_line, tier_name},
    preview, text,
};

/// How many values are shown without `--values`.
const VALUES_MAX: usize = 24;
/// How many bytes of packed values are read without `--values`.
const PACKED_BYTES_MAX: usize = 16 << 20;

#[derive(Serialize)]
struct Data<'a> {
    step: u64,
    attempt: u32,
    attempt_id: &'a str,
    state: &'static str,
    sealed: bool,
    pinned: bool,
    in_lineage: bool,
    resume: bool,
    branch_of: Option<Parent>,
    bytes: u64,
    saved_unix_ms: u64,
    ranks: Vec<RankData<'a>>,
}

#[derive(Serialize)]
struct RankData<'a> {
    rank: u32,
    tiers: Vec<String>,
    damaged: BTreeMap<String, &'a str>,
    bytes: u64,
    #[serde(flatten)]
    shard: Option<ShardData<'a>>,
}

#[derive(Serialize)]
struct ShardData<'a> {
    run_id: String,
    payload: &'a str,
    chunk_bytes: u64,
    chunks: usize,
    crc32: String,
    meta: &'a Meta,
    tensors: Vec<TensorData<'a>>,
    stored_by_others: Vec<OtherData<'a>>,
    tree: Tree<'a>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Tree<'a> {
    Stored(&'a serde_json::Value),
    Unpacked(Value),
}

#[derive(Serialize)]
struct OtherData<'a> {
    name: &'a str,
    dtype: &'a str,
    shape: &'a [u64],
    rank: u32,
}

#[derive(Serialize)]
struct TensorData<'a> {
    name: &'a str,
    dtype: &'a str,
    shape: &'a [u64],
    global_shape: Option<&'a [u64]>,
    offset: Option<&'a [u64]>,
    bytes: u64,
    at: [u64; 2],
}

pub(super) fn run(context: &mut Context<'_>, args: &Inspect) -> Result<i32, Failure> {
    let (reader, view) = context.overview(|_| true)?;
    let info = find(context, args, (&reader, &view))?;
    if let Some(why) = reader.is_elsewhere(info).then(|| reader.elsewhere(&info.key)).flatten() {
        print_line(&format!("note: {why}"));
    }
    let mut code = OK;
    let mut shards = Vec::new();
    for look in info.shards.iter().filter(|s| args.rank.is_none_or(|r| s.rank.0 == r)) {
        let shard = match shard(&reader, info, look) {
            Ok(shard) => Some(shard),
            Err(e) => {
                print_line(&format!("error: {}", e.chain()));
                code = code_of(e.kind());
                None
            }
        };
        shards.push((look, shard));
    }
    if let (Some(rank), true) = (args.rank, shards.is_empty()) {
        return Err(Failure::own(
            NOT_FOUND,
            format!("rank {rank} of {} was not found", info.key),
            format!(
                "`tierkeep ls {} --step {}` lists its ranks",
                shell_word(context.dest),
                info.key.step.0
            ),
        ));
    }
    let resume = view.resume.as_ref() == Some(&info.key);
    if context.json {
        let ranks = shards.iter().map(|(look, shard)| rank_data(args, look, shard.as_ref()));
        text::json(context.out, &data(&reader, info, resume, ranks.collect()))?;
    } else {
        head(context, &reader, info, resume)?;
        for (look, shard) in &shards {
            rank(context, args, look, shard.as_ref())?;
        }
    }
    Ok(code)
}

/// Opens the shard. Also reads its metrics and tags, with those that were added after the save.
fn shard(reader: &Reader, info: &StepInfo, look: &ShardLook) -> Result<(ShardReader, Meta), Error> {
    let shard = reader.shard(&info.key, look.rank)?;
    let meta = meta_of(&shard)?;
    Ok((shard, meta))
}

/// The checkpoint that the arguments select: by default the one that a resume takes, or else the newest.
fn find<'a>(
    context: &Context<'_>,
    args: &Inspect,
    (reader, view): (&Reader, &'a Overview),
) -> Result<&'a StepInfo, Failure> {
    let step = crate::context::named_step(reader, &args.which)?;
    let attempt = args.which.attempt;
    let requested = |s: &&StepInfo| {
        step.is_none_or(|n| s.key.step.0 == n) && attempt.is_none_or(|n| s.key.attempt.number == n)
    };
    let resume = view.resume.as_ref().filter(|_| step.is_none() && attempt.is_none());
    let found = match resume {
        Some(key) => view.steps.iter().find(|s| s.key == *key),
        // If two attempts saved the step, take the one that a resume could take.
        None => view.steps.iter().filter(requested).max_by_key(|s| (s.in_lineage, &s.key)),
    };
    found.ok_or_else(|| match (step, attempt) {
        (Some(step), _) => no_step(context.dest, step),
        (None, Some(attempt)) => Failure::own(
            NOT_FOUND,
            format!("attempt {attempt} has no checkpoint in {}", context.dest.display()),
            format!("`tierkeep ls {}` lists what is there", shell_word(context.dest)),
        ),
        (None, None) => no_run(context.dest),
    })
}

fn head(
    context: &mut Context<'_>,
    reader: &Reader,
    info: &StepInfo,
    resume: bool,
) -> Result<(), Failure> {
    let out = &mut context.out;
    let mut facts = vec![state_text(reader, info)];
    let mut fact = |yes: bool, word: &str| facts.extend(yes.then(|| word.to_owned()));
    fact(resume, "resume point");
    fact(info.sealed, "sealed");
    fact(info.pinned, "pinned");
    fact(!info.in_lineage, "not in the lineage");
    writeln!(out, "{}: {}", info.key, facts.join(", "))?;
    writeln!(
        out,
        "saved {} UTC, {} in {}",
        text::time(info.saved_unix_ms),
        text::bytes(info.bytes()),
        text::count(info.shards.len(), "shard")
    )?;
    if let Some(parent) = reader.parent_of(info) {
        writeln!(out, "{}", branch_in_words(&parent))?;
    }
    Ok(())
}

fn rank(
    context: &mut Context<'_>,
    args: &Inspect,
    look: &ShardLook,
    shard: Option<&(ShardReader, Meta)>,
) -> Result<(), Failure> {
    let out = &mut *context.out;
    let good: Vec<String> = look.good.iter().map(|t| tier_name(*t)).collect();
    let place =
        if good.is_empty() { "no good copy".into() } else { format!("in {}", good.join(", ")) };
    writeln!(out, "\n{}: {}, {place}", look.rank, text::bytes(look.bytes))?;
    for bad in &look.bad {
        writeln!(out, "  {}: {}", bad.tier, text::safe(&bad.why))?;
    }
    let Some((shard, meta)) = shard else { return Ok(()) };
    let manifest = shard.manifest();
    let info = &manifest.payload;
    writeln!(
        out,
        "  {}, {} of {}, crc32 {:08x}",
        text::safe(&info.file),
        text::count(info.chunks.len(), "chunk"),
        text::bytes(info.chunk_bytes),
        info.crc
    )?;
    if !meta.tags.is_empty() {
        writeln!(out, "  tags: {}", text::safe(&meta.tags.join(", ")))?;
    }
    for (name, value) in &meta.metrics {
        writeln!(out, "  metric {} = {value}", text::safe(name))?;
    }
    let mut rows = vec![["TENSOR", "DTYPE", "SHAPE", "SIZE", "BOX"].map(String::from).to_vec()];
    let tree = stored_tree(shard).unwrap_or(Value::None);
    let files = preview::hook_files(&tree);
    for tensor in tensors(args, manifest) {
        let file = files.iter().find(|(_, stored)| *stored == tensor.name);
        rows.push(vec![
            tensor.name.clone(),
            tensor.dtype.clone(),
            text::shape(&tensor.shape),
            text::bytes(tensor.at[1] - tensor.at[0]),
            file.map_or_else(
                || the_box(tensor),
                |(name, _)| format!("the file {}", text::safe(name)),
            ),
        ]);
    }
    for tensor in elsewhere(args, manifest) {
        let shape = text::shape(&tensor.shape);
        let by = format!("stored by rank {}", tensor.saver);
        rows.push(vec![tensor.name.clone(), tensor.dtype.clone(), shape, "-".into(), by]);
    }
    if rows.len() > 1 {
        text::table(out, "  ", &rows, &[3])?;
    }
    if args.tensors.is_none() {
        values(context, args, shard)?;
    }
    Ok(())
}

fn tensors<'a>(
    args: &'a Inspect,
    manifest: &'a ShardManifest,
) -> impl Iterator<Item = &'a TensorEntry> {
    let wanted = |t: &&TensorEntry| args.tensors.as_ref().is_none_or(|g| glob::covers(g, &t.name));
    manifest.tensors.iter().filter(|t| t.name != packed::TENSOR).filter(wanted)
}

/// Replicated tensors of this rank that another rank stores.
fn elsewhere<'a>(
    args: &'a Inspect,
    manifest: &'a ShardManifest,
) -> impl Iterator<Item = &'a ReplicatedTensor> {
    let wanted =
        |t: &&ReplicatedTensor| args.tensors.as_ref().is_none_or(|g| glob::covers(g, &t.name));
    let replicated = manifest.replicated.iter();
    replicated.flat_map(|r| r.elsewhere(manifest.identity.rank)).filter(wanted)
}

/// `[1024, 0] of 4096x4096`
fn the_box(tensor: &TensorEntry) -> String {
    match (&tensor.global_shape, &tensor.offset) {
        (Some(global), Some(offset)) => format!("{offset:?} of {}", text::shape(global)),
        _ => String::new(),
    }
}

/// The tree with its packed values. `None` if there are none, or they are too large or unreadable.
fn unpacked(args: &Inspect, shard: &ShardReader) -> Option<Value> {
    PackedReader::of(shard).filter(|packed| args.values || packed.bytes() <= PACKED_BYTES_MAX)?;
    let warn =
        |e: &Error| print_line(&format!("warning: could not read large values: {}", e.chain()));
    unpacked_tree(shard).inspect_err(warn).ok()
}

fn values(context: &mut Context<'_>, args: &Inspect, shard: &ShardReader) -> Result<(), Failure> {
    let with_placeholders = || {
        let mut tree = stored_tree(shard)?;
        let mut placeholder = |_| Ok(Value::Str("<large value: --values reads it>".into()));
        packed::replace(&mut tree, &mut placeholder).map(|()| tree)
    };
    let tree = match unpacked(args, shard).map_or_else(with_placeholders, Ok) {
        Ok(tree) => tree,
        Err(e) => {
            print_line(&format!("warning: could not decode the values: {e}"));
            return Ok(());
        }
    };
    let lines = preview::values(&tree);
    let shown = if args.values { lines.len() } else { VALUES_MAX };
    for (path, text) in lines.iter().take(shown) {
        writeln!(context.out, "  {} = {}", text::safe(path), text::safe(text))?;
    }
    if lines.len() > shown {
        let more = text::count(lines.len() - shown, "more value");
        writeln!(context.out, "  ... {more} (--values shows all)")?;
    }
    Ok(())
}

fn data<'a>(
    reader: &Reader,
    info: &'a StepInfo,
    resume: bool,
    ranks: Vec<RankData<'a>>,
) -> Data<'a> {
    Data {
        step: info.key.step.0,
        attempt: info.key.attempt.number,
        attempt_id: &info.key.attempt.id_head,
        state: state_word(reader, info),
        sealed: info.sealed,
        pinned: info.pinned,
        in_lineage: info.in_lineage,
        resume,
        branch_of: reader.parent_of(info),
        bytes: info.bytes(),
        saved_unix_ms: info.saved_unix_ms,
        ranks,
    }
}

fn rank_data<'a>(
    args: &'a Inspect,
    look: &'a ShardLook,
    shard: Option<&'a (ShardReader, Meta)>,
) -> RankData<'a> {
    let shard = shard.map(|(shard, meta)| (shard, shard.manifest(), meta)).map(
        |(shard, manifest, meta)| ShardData {
            run_id: manifest.identity.run_id.to_string(),
            payload: &manifest.payload.file,
            chunk_bytes: manifest.payload.chunk_bytes,
            chunks: manifest.payload.chunks.len(),
            crc32: format!("{:08x}", manifest.payload.crc),
            meta,
            tensors: tensors(args, manifest).map(tensor_data).collect(),
            stored_by_others: elsewhere(args, manifest)
                .map(|t| OtherData {
                    name: &t.name,
                    dtype: &t.dtype,
                    shape: &t.shape,
                    rank: t.saver,
                })
                .collect(),
            tree: unpacked(args, shard).map_or(Tree::Stored(&manifest.tree), Tree::Unpacked),
        },
    );
    RankData {
        rank: look.rank.0,
        tiers: look.good.iter().map(|t| tier_name(*t)).collect(),
        damaged: look.bad.iter().map(|b| (tier_name(b.tier), b.why.as_str())).collect(),
        bytes: look.bytes,
        shard,
    }
}

fn tensor_data(tensor: &TensorEntry) -> TensorData<'_> {
    TensorData {
        name: &tensor.name,
        dtype: &tensor.dtype,
        shape: &tensor.shape,
        global_shape: tensor.global_shape.as_deref(),
        offset: tensor.offset.as_deref(),
        bytes: tensor.at[1] - tensor.at[0],
        at: tensor.at,
    }
}
