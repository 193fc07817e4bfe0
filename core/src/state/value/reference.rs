//! References from the tree to packed values, which are stored in the payload.

use super::Value;

/// A reference is stored as an enum member with this impossible type name.
const REFERENCE: &str = "(packed)";

/// The leaf that stands for the packed value with this index.
#[must_use]
pub fn reference(index: usize) -> Value {
    Value::Enum { type_name: REFERENCE.into(), name: index.to_string() }
}

/// The inverse of [`reference()`].
#[must_use]
pub fn index_of(value: &Value) -> Option<usize> {
    match value {
        Value::Enum { type_name, name } if type_name == REFERENCE => {
            name.parse().ok().filter(|index: &usize| index.to_string() == *name)
        }
        _ => None,
    }
}
