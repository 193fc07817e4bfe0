//! Decides which of a step's weights an export has, and plans them.
//!
//! # Invariants
//!
//! - A set takes the place of the model's tensors, so names, ties, buffers and files stay the model's.
//! - Without `--weights`, only the averages of a schedule-free optimizer replace stored tensors.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    rc::Rc,
};

use tierkeep::util::text::shell_word;

use super::{
    MODEL,
    hook_files::{self, Written},
    listed, mean,
    output::{Output, Step},
    plan::{Plan, TensorSelection, plan},
    record::{Files, at},
    saved::{Leaf, Saved},
    schedule_free::{self, Averages},
    sets::{self, Set},
    trainer,
    windows::{Window, read_all},
};
use crate::{
    cli,
    exit::{FAILED, Failure, NOT_FOUND, USAGE, print_line},
    preview::HOOK_FILES,
};

/// Where `tierkeep.transformers` stores the reference model of TRL's trainers.
const REFERENCE: &str = "ref_model";
/// Where `tierkeep.lightning` stores weights that a hook has put in the place of the module's own.
const LIGHTNING: &str = "lightning/state_dict";
/// How many bytes of a set are compared with the model at a time.
const COMPARED_BYTES: u64 = 64 << 20;

/// The weights that one step has for one model.
pub(super) struct Choice<'a> {
    args: &'a cli::Export,
    step: Rc<Step>,
    /// The path of the model's module.
    model: String,
    sets: Vec<Set>,
    /// The index of the set that `--weights` names.
    chosen: Option<usize>,
    /// By the `path` of their set.
    written: BTreeMap<String, Written>,
    averages: Averages,
}

impl<'a> Choice<'a> {
    pub(super) fn new(args: &'a cli::Export, step: Rc<Step>, model: &str) -> Result<Self, Failure> {
        let (sets, written, averages) = Default::default();
        let mut choice =
            Self { args, step, model: model.into(), sets, chosen: None, written, averages };
        if args.state || (args.raw && args.weights.is_none()) {
            return Ok(choice);
        }
        choice.find()?;
        let is_own = |name: &str| name == model || Some(name) == args.prefix.as_deref();
        if let Some(name) = args.weights.as_deref().map(|name| name.trim_end_matches('/'))
            && !is_own(name)
        {
            if args.merge {
                let why = format!("--merge cannot use the weights {name}");
                let hint =
                    "export without --merge, and call PEFT's merge_and_unload() on the result";
                return Err(Failure::own(USAGE, why, hint));
            }
            // A short name may be unique in only some steps, so a list's path counts too.
            let is_list = |set: &Set| {
                set.path == name && name.rsplit_once('/').is_some_and(|it| it.0 == set.name)
            };
            let found = choice.sets.iter().position(|set| set.name == name || is_list(set));
            choice.chosen = Some(found.ok_or_else(|| choice.unknown(name))?);
        }
        Ok(choice)
    }

    fn find(&mut self) -> Result<(), Failure> {
        let saved = Saved::read(&self.step.sources, self.args.rank.is_some())?;
        let groups = saved.groups();
        if !self.args.raw {
            self.averages = schedule_free::averages(&groups);
        }
        let params = groups.iter().flat_map(|group| &group.params);
        let trained: HashSet<&str> = params.filter_map(|(stored, _)| stored.as_deref()).collect();
        let optimizers: HashSet<_> = groups.iter().map(|it| format!("{}/", it.optimizer)).collect();
        let is_trainer = at(&saved.first, trainer::STEP).is_some();
        let may_be_weight = |leaf: &&Leaf| {
            leaf.parent == self.model
                || !(optimizers.iter().any(|path| leaf.parent.starts_with(path))
                    || leaf.parent.starts_with(HOOK_FILES)
                    || (is_trainer && leaf.parent == REFERENCE))
        };
        let mut leaves: Vec<Leaf> = saved.leaves.iter().filter(may_be_weight).cloned().collect();
        // These are weights even if they do not fit the model.
        let mut known = Vec::new();
        if leaves.iter().any(|leaf| leaf.parent == LIGHTNING) && self.model != LIGHTNING {
            known.push(LIGHTNING.to_owned());
        }
        for (name, written) in hook_files::read(&self.step.sources, &saved.first)? {
            let path = format!("{HOOK_FILES}/{name}");
            leaves.extend(written.tensors.iter().map(|output| Leaf {
                parent: path.clone(),
                key: output.name.clone(),
                is_in_list: false,
                stored: output.stored.1.clone(),
                shape: output.shape.clone(),
            }));
            known.push(path.clone());
            self.written.insert(path, written);
        }
        self.sets = sets::of(&leaves, &self.model, &trained);
        for path in known {
            if self.sets.iter().all(|set| set.path != path) {
                self.sets.push(Set { name: path.clone(), path, pairs: BTreeMap::new() });
            }
        }
        let lists = leaves.iter().filter(|leaf| leaf.is_in_list);
        let lists: HashSet<&str> = lists.map(|leaf| leaf.parent.as_str()).collect();
        // Users know a hook's folder by its name, and a list by the object that has it.
        let short = |Set { name, path, .. }: &Set| match name.strip_prefix(HOOK_FILES) {
            Some(name) => name.trim_start_matches('/').to_owned(),
            None if lists.contains(path.as_str()) => {
                name.rsplit_once('/').map_or(&**name, |it| it.0).to_owned()
            }
            None => name.clone(),
        };
        let names: Vec<String> = self.sets.iter().map(short).collect();
        for (set, name) in self.sets.iter_mut().zip(&names) {
            if *name != self.model && names.iter().filter(|other| *other == name).count() == 1 {
                set.name.clone_from(name);
            }
        }
        Ok(())
    }

    fn unknown(&self, name: &str) -> Failure {
        let Self { step, model, .. } = self;
        let hint = if self.sets.is_empty() {
            format!(
                "it has no other weights that fit {model}; --prefix names another model, and `tierkeep \
                 inspect {}` lists all tensors",
                shell_word(&self.args.dest)
            )
        } else {
            format!("choose {}", self.flags(self.sets.iter()))
        };
        Failure::own(NOT_FOUND, format!("{} has no weights named {name:?}", step.key), hint)
    }

    fn flags<'s>(&self, sets: impl Iterator<Item = &'s Set>) -> String {
        let flag = |set: &Set| {
            let what =
                if self.written.contains_key(&set.path) { " (from a save hook)" } else { "" };
            format!("--weights {}{what}", shell_word(std::path::Path::new(&set.name)))
        };
        sets.map(flag).collect::<Vec<_>>().join(", or ")
    }

    /// Fails if a folder could have several sets, and the arguments choose none. Otherwise reports the sets
    /// that the export leaves out.
    pub(super) fn check(&self, is_folder: bool) -> Result<(), Failure> {
        let Self { args, step, model, averages, .. } = self;
        if self.chosen.is_some() {
            return Ok(());
        }
        for optimizer in &averages.unknown {
            print_line(&format!(
                "warning: {optimizer} is schedule-free, but its averaged weights do not follow from the \
                 checkpoint, so the export has the stored ones: call optimizer.eval() before the save"
            ));
        }
        if !is_folder && args.prefix.is_none() && args.weights.is_none() {
            return Ok(()); // The file has all tensors.
        }
        let mut others = Vec::new();
        for set in &self.sets {
            others.extend((set.pairs.is_empty() || !self.is_copy(set)?).then_some(set));
        }
        if others.is_empty() {
            return Ok(());
        }
        let flags = self.flags(others.iter().copied());
        let is_open = is_folder && args.prefix.is_none() && args.weights.is_none();
        if is_open && others.iter().any(|set| !set.pairs.is_empty()) {
            return Err(Failure::own(
                USAGE,
                format!(
                    "{} has several sets of weights for {model}, and does not record which one the job \
                     would publish",
                    step.key
                ),
                format!("choose {flags}, or --weights {model} for those that the optimizer trains"),
            ));
        }
        print_line(&format!(
            "note: these are the weights of {model}; the step has others for {flags}"
        ));
        Ok(())
    }

    /// Whether the set has the same bytes as the model, as the copy that a save hook writes does.
    fn is_copy(&self, set: &Set) -> Result<bool, Failure> {
        let sources = &self.step.sources;
        let own = by_stored(self.below(&self.model)?.outputs);
        let theirs = by_stored(self.tensors(set)?.outputs);
        let mut batch = Vec::new();
        let mut size = 0;
        for (index, (ours, other)) in set.pairs.iter().enumerate() {
            let Some((ours, other)) = own.get(ours).zip(theirs.get(other)) else {
                return Ok(false);
            };
            if ours.dtype != other.dtype {
                return Ok(false);
            }
            batch.extend([ours, other].map(|output| Window { output, bytes: 0..output.bytes }));
            size += ours.bytes;
            if size >= COMPARED_BYTES || index + 1 == set.pairs.len() {
                if read_all(sources, &batch)?.chunks(2).any(|pair| pair[0] != pair[1]) {
                    return Ok(false);
                }
                batch.clear();
                size = 0;
            }
        }
        Ok(true)
    }

    fn below(&self, path: &str) -> Result<Plan, Failure> {
        plan(&self.step.sources, &TensorSelection::below(path, self.args.rank))
    }

    /// The tensors of a set, under their own names.
    fn tensors(&self, set: &Set) -> Result<Plan, Failure> {
        match self.written.get(&set.path) {
            Some(written) => Ok(Plan { outputs: written.tensors.clone(), ..Plan::default() }),
            None => self.below(&set.path),
        }
    }

    /// The configs of the chosen set, if it does not fit the model and is exported by itself.
    pub(super) fn separate(&self) -> Result<Option<Files>, Failure> {
        let set = self.chosen.map(|index| &self.sets[index]).filter(|set| set.pairs.is_empty());
        let configs = |set: &Set| match self.written.get(&set.path) {
            Some(written) => written.configs(&self.step.sources),
            None => Ok(Files::new()),
        };
        set.map(configs).transpose()
    }

    /// The name of the file of weights, before `.safetensors`, if the checkpoint does not describe the model.
    pub(super) fn stem(&self) -> &str {
        let set = self.chosen.map(|index| &self.sets[index]).filter(|set| set.pairs.is_empty());
        set.and_then(|set| self.written.get(&set.path)).map_or(MODEL, |written| &written.stem)
    }

    /// Plans the tensors that `wanted` selects, with the values of the chosen weights.
    pub(super) fn plan(&self, wanted: &TensorSelection<'_>) -> Result<Plan, Failure> {
        let Some(set) = self.chosen.map(|index| &self.sets[index]) else {
            return self.with_averages(plan(&self.step.sources, wanted)?);
        };
        let mut theirs = self.tensors(set)?;
        if set.pairs.is_empty() {
            if wanted.include.is_empty() && wanted.rename.is_empty() {
                return Ok(theirs);
            }
            let why =
                format!("{} does not fit {}, so it is exported as it is", set.name, self.model);
            return Err(Failure::own(USAGE, why, "leave out --include and --rename"));
        }
        let mut plan = plan(&self.step.sources, wanted)?;
        let others = by_stored(std::mem::take(&mut theirs.outputs));
        for output in &mut plan.outputs {
            let Some(stored) = set.pairs.get(&output.stored.1) else { continue };
            let other = others.get(stored).ok_or_else(|| self.lacks(stored))?;
            (output.dtype, output.bytes) = (other.dtype, other.bytes);
            output.pieces.clone_from(&other.pieces);
            plan.differences.remove(&output.stored.1);
            plan.differences
                .extend(theirs.differences.contains(stored).then(|| output.stored.1.clone()));
        }
        Ok(plan)
    }

    fn with_averages(&self, mut all: Plan) -> Result<Plan, Failure> {
        let lerp_of = |output: &Output| self.averages.lerps.get(&output.stored.1);
        let optimizers: BTreeSet<_> =
            all.outputs.iter().filter_map(lerp_of).map(|it| it.optimizer.as_str()).collect();
        let include = &["*/z", "*/x"].map(String::from);
        let mut ends = HashMap::new();
        let mut differences = BTreeSet::new();
        for optimizer in optimizers {
            let wanted =
                TensorSelection { include, ..TensorSelection::below(optimizer, self.args.rank) };
            let own = plan(&self.step.sources, &wanted)?;
            ends.extend(by_stored(own.outputs));
            differences.extend(own.differences);
        }
        for output in &mut all.outputs {
            let Some(lerp) = lerp_of(output) else { continue };
            let end = ends.get(&lerp.end).filter(|it| it.shape == output.shape);
            let end = end.ok_or_else(|| self.lacks(&lerp.end))?;
            all.differences
                .extend(differences.contains(&lerp.end).then(|| output.stored.1.clone()));
            mean::lerp(output, &self.step, end, lerp.weight)?;
            all.is_schedule_free = true;
        }
        Ok(all)
    }

    fn lacks(&self, stored: &str) -> Failure {
        let why = format!("{stored} of {} does not fit the model's tensor", self.step.key);
        Failure::own(FAILED, why, "--raw without --weights exports the stored tensors")
    }

    /// Reports tensors of the export that are not what `--weights` may suggest.
    pub(super) fn report(&self, plan: &Plan) {
        let Some(set) = self.chosen.map(|index| &self.sets[index]) else { return };
        let Self { model, .. } = self;
        let name = &set.name;
        if set.pairs.is_empty() {
            return print_line(&format!(
                "note: {name} does not fit {model}, and is exported as it is"
            ));
        }
        let kept = plan.outputs.iter().filter(|output| !set.pairs.contains_key(&output.stored.1));
        let kept: Vec<&String> = kept.map(|output| &output.name).collect();
        if !kept.is_empty() {
            print_line(&format!(
                "note: from {model}, because {name} lacks them: {}",
                listed(&kept)
            ));
        }
    }
}

fn by_stored(outputs: Vec<Output>) -> HashMap<String, Output> {
    outputs.into_iter().map(|output| (output.stored.1.clone(), output)).collect()
}
