//! Reads the members that stand before the tree in a manifest. The tree and the list of tensors may have
//! megabytes, and a save has no time to parse them.

use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};

use super::Meta;

/// What a manifest says about the quality of its step.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Head {
    pub(crate) meta: Meta,
    /// Some weights have NaN or infinity.
    pub(crate) has_non_finite: bool,
}

impl Head {
    /// Reads a manifest that `encode` wrote. Checks nothing: a member that cannot be read has its default.
    pub(crate) fn of(manifest: &[u8]) -> Self {
        let mut head = Self::default();
        // The parser always complains, because the visitor stops before the end.
        let _ = serde_json::Deserializer::from_slice(manifest).deserialize_map(&mut head);
        head
    }
}

impl<'de> Visitor<'de> for &mut Head {
    type Value = ();

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a manifest")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        while let Some(name) = members.next_key::<&str>()? {
            match name {
                "tree" => break,
                "meta" => self.meta = members.next_value()?,
                "non_finite" => {
                    self.has_non_finite = !members.next_value::<Vec<IgnoredAny>>()?.is_empty();
                }
                _ => _ = members.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_with_the_same_name_as_a_manifest_field_is_parsed_correctly() {
        let head =
            Head::of(br#"{"meta":{"metrics":{"a":1.0,"tree":2.0}},"non_finite":["w"],"tree":!"#);
        assert_eq!(head.meta.metrics, [("a".into(), 1.0), ("tree".into(), 2.0)].into());
        assert!(head.has_non_finite);
        assert_eq!(Head::of(br#"{"tree":1,"non_finite":["w"]}"#), Head::default());
    }
}
