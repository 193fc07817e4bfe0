//! The findings of a copy about the floats of a state, tensor by tensor: NaN, infinity, and a sum that
//! shows whether two copies have the same values.

use std::{collections::HashSet, sync::Arc};

use super::layout::Layout;
use crate::state::{
    copy::floats::{FloatClass, Numbers},
    dtype::Dtype,
};

/// The findings about the floats of one copied state.
#[derive(Clone, Debug)]
pub(crate) struct Floats {
    layout: Arc<Layout>,
    /// In the order of [`Layout::with_floats`]. `None` for a tensor that lies on a device and was not
    /// copied.
    numbers: Vec<Option<Numbers>>,
}

impl Floats {
    pub(crate) fn of(layout: &Arc<Layout>, pieces: impl Iterator<Item = Option<Numbers>>) -> Self {
        let floats = layout.floats.iter().zip(pieces).filter(|(float, _)| float.is_some());
        Self { layout: layout.clone(), numbers: floats.map(|(_, numbers)| numbers).collect() }
    }

    /// The tensors that have NaN or infinity, each with the worst value found.
    pub(crate) fn non_finite(&self) -> impl Iterator<Item = (&Arc<str>, FloatClass)> {
        let tensors = self.layout.with_floats().zip(&self.numbers);
        // Single numbers are not weights: a loss scale or a best loss may start as infinity.
        let tensors = tensors.filter(|((_, spec), _)| !spec.shape.is_empty());
        tensors.filter_map(|((float, spec), numbers)| {
            let worst = (*numbers)?.worst(float);
            (worst != FloatClass::Finite).then_some((&spec.name, worst))
        })
    }

    /// The name of a tensor whose values, dtype or shape differ between the two states, or that only one
    /// of them has.
    /// Values of single numbers are not compared, because one of them may be the learning rate.
    pub(crate) fn difference(&self, other: &Self) -> Option<Arc<str>> {
        if !Arc::ptr_eq(&self.layout, &other.layout) && !self.layout.is_like(&other.layout) {
            let specs = |floats: &Self| -> HashSet<(Arc<str>, Dtype, Vec<u64>)> {
                let specs = floats.layout.with_floats().map(|(_, spec)| spec);
                specs.map(|spec| (spec.name.clone(), spec.dtype, spec.shape.clone())).collect()
            };
            let ours = specs(self);
            let theirs = specs(other);
            if let Some(name) = ours.symmetric_difference(&theirs).map(|(name, ..)| name).min() {
                return Some(name.clone());
            }
            // Only other tensors differ. Layouts are sorted, so the floats are in the same order.
        }
        let both = self.numbers.iter().zip(&other.numbers);
        let mut tensors = self.layout.with_floats().zip(both);
        let differs =
            |(a, b): (&Option<Numbers>, &Option<Numbers>)| a.is_some() && b.is_some() && a != b;
        let found = tensors.find(|((_, spec), both)| !spec.shape.is_empty() && differs(*both));
        found.map(|((_, spec), _)| spec.name.clone())
    }

    /// Whether gradients were saved beside the state.
    pub(crate) fn has_gradients(&self) -> bool {
        self.layout.has_gradients()
    }

    /// True if both states have the same values in the tensors that were checked in both, and there is
    /// such a tensor.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let both = self.numbers.iter().zip(&other.numbers);
        let mut tensors = self.layout.with_floats().zip(both);
        tensors.any(|((_, spec), (a, b))| !spec.shape.is_empty() && a.is_some() && b.is_some())
            && self.difference(other).is_none()
    }
}
