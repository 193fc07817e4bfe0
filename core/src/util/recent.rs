//! A small map that forgets the entry which was used longest ago.

use std::collections::VecDeque;

/// Up to `MAX` values by their keys. A lookup compares all keys, so `MAX` should be some dozens.
#[derive(Debug)]
pub(crate) struct Recent<K, V, const MAX: usize>(VecDeque<(K, V)>);

impl<K, V, const MAX: usize> Default for Recent<K, V, MAX> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K: PartialEq, V: Default, const MAX: usize> Recent<K, V, MAX> {
    /// The value of `key`, or a default one that is its value from now on.
    pub(crate) fn entry(&mut self, key: K) -> &mut V {
        let at = self.0.iter().position(|(known, _)| *known == key);
        let entry = at.and_then(|at| self.0.remove(at)).unwrap_or_else(|| (key, V::default()));
        self.0.truncate(MAX - 1);
        self.0.push_front(entry);
        &mut self.0[0].1
    }

    pub(crate) fn retain(&mut self, stays: impl Fn(&K, &V) -> bool) {
        self.0.retain(|(key, value)| stays(key, value));
    }
}
