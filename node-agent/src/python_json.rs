//! Reads JSON files as Python writes them: a float may be `NaN`, `Infinity` or `-Infinity`.

use jiter::{Jiter, serde::JiterDeserializer};
use serde::de::DeserializeOwned;

/// In a `serde_json::Value`, the three words become strings. `None` if `text` is not a valid `T`.
pub(crate) fn parse<T: DeserializeOwned>(text: &str) -> Option<T> {
    let mut parser = JiterDeserializer::new(text.as_bytes()).with_allow_inf_nan();
    let value = T::deserialize(&mut parser).ok()?;
    parser.finish().ok().map(|()| value)
}

/// Whether `text` is one complete value, even if no Rust type could hold it.
pub(crate) fn is_complete(text: &str) -> bool {
    // Python writes a lone surrogate for each byte of a path that is not UTF-8, and jiter refuses it.
    let text = text.replace(r"\ud", r"\u0");
    let mut tokens = tokens(&text);
    tokens.next_skip().is_ok() && tokens.finish().is_ok()
}

/// For a caller that needs the positions of the values in `text`.
pub(crate) fn tokens(text: &str) -> Jiter<'_> {
    Jiter::new(text.as_bytes()).with_allow_inf_nan()
}
