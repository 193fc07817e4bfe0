//! The settings for keeping the best checkpoints: a metric, and whether small or large values are good.

use std::str::FromStr;

use crate::{
    error::{Error, Result},
    util::env::{number, word},
};

/// Which values of a metric are good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Small values, as with a loss.
    Min,
    /// Large values, as with an accuracy.
    Max,
}

impl Mode {
    /// The setting's value: `min` or `max`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Min => "min",
            Self::Max => "max",
        }
    }
}

impl FromStr for Mode {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "min" => Ok(Self::Min),
            "max" => Ok(Self::Max),
            _ => Err(Error::invalid(format!(
                "mode = {text:?}: must be \"min\" if small values are good (a loss), or \"max\" \
                 if large ones are (an accuracy)"
            ))),
        }
    }
}

/// The most checkpoints to keep. With several nodes, the leader sends the names of all
/// of them in one decision.
const BEST_MAX: usize = 100;

/// Keeps the best checkpoints by a metric.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct KeepBest {
    /// How many to keep. With 0, the other fields mean nothing.
    pub(crate) count: usize,
    /// The metric's name in `save(metrics=)`.
    pub(crate) metric: String,
    /// Which values are good.
    pub(crate) mode: Mode,
}

impl KeepBest {
    /// Combines settings that can be given separately. Returns `None` if neither `count`
    /// nor `metric` is given.
    ///
    /// # Errors
    /// [`Error::Invalid`], which names the setting that is missing or wrong.
    pub(crate) fn of(
        count: Option<usize>,
        metric: Option<&str>,
        mode: Option<Mode>,
    ) -> Result<Option<Self>> {
        let metric = metric.filter(|name| !name.is_empty());
        let wrong = match (count, metric, mode) {
            (None, None, _) => return Ok(None),
            (Some(0), ..) => {
                return Ok(Some(Self { count: 0, metric: String::new(), mode: Mode::Min }));
            }
            (Some(count), ..) if count > BEST_MAX => {
                format!("keep_best = {count}: must be at most {BEST_MAX}")
            }
            (Some(count), Some(metric), Some(mode)) => {
                return Ok(Some(Self { count, metric: metric.into(), mode }));
            }
            (None, Some(metric), _) => format!(
                "metric = {metric:?} without keep_best: set keep_best to the number of best \
                 checkpoints to keep"
            ),
            (Some(count), None, _) => format!(
                "keep_best = {count} without metric: set metric to the name in `save(metrics=)` \
                 by which to rank checkpoints"
            ),
            (Some(_), Some(metric), None) => format!(
                "keep_best without mode: set mode to \"min\" if small values of {metric} are good \
                 (a loss), or to \"max\" if large ones are (an accuracy)"
            ),
        };
        Err(Error::invalid(wrong))
    }

    /// Same as [`of`](Self::of), with `TIERKEEP_KEEP_BEST`, `TIERKEEP_METRIC` and
    /// `TIERKEEP_MODE` as defaults.
    ///
    /// # Errors
    /// As [`of`](Self::of).
    pub fn or_env(
        count: Option<usize>,
        metric: Option<String>,
        mode: Option<Mode>,
    ) -> Result<Option<Self>> {
        let count = count.map_or_else(|| number("TIERKEEP_KEEP_BEST"), |count| Ok(Some(count)))?;
        let metric = metric.or_else(|| word("TIERKEEP_METRIC"));
        let named = || word("TIERKEEP_MODE").map(|text| text.parse()).transpose();
        Self::of(count, metric.as_deref(), mode.map_or_else(named, |mode| Ok(Some(mode)))?)
    }
}
