//! Formats sizes, times, shapes and tables for people, and data as JSON. Makes text from files harmless for a
//! terminal.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

pub(crate) use tierkeep::util::size::human as bytes;

/// `2026-02-28 23:59:59` in UTC; `-` for 0.
pub(crate) fn time(unix_ms: u64) -> String {
    let time = chrono::DateTime::from_timestamp((unix_ms / 1000).cast_signed(), 0);
    time.filter(|_| unix_ms > 0).map_or_else(|| "-".into(), |time| time.naive_utc().to_string())
}

/// `loss=0.25 lr=1.5e-7`
pub(crate) fn metrics(metrics: &BTreeMap<String, f64>) -> String {
    let all = metrics.iter().map(|(name, value)| format!("{name}={}", number(*value)));
    all.collect::<Vec<_>>().join(" ")
}

/// Five significant digits, as `%.5g` prints them.
pub(crate) fn number(x: f64) -> String {
    if x == 0.0 || !x.is_finite() {
        return x.to_string().to_lowercase();
    }
    let scientific = format!("{x:.4e}");
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific };
    let cut = |text: &str| {
        if text.contains('.') {
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        } else {
            text.to_owned()
        }
    };
    match exponent.parse::<i32>() {
        Ok(exponent @ -4..=4) => {
            cut(&format!("{x:.*}", usize::try_from(4 - exponent).unwrap_or(0)))
        }
        _ => format!("{}e{exponent}", cut(digits)),
    }
}

/// `4096x1024`, `scalar`
pub(crate) fn shape(shape: &[u64]) -> String {
    if shape.is_empty() {
        return "scalar".into();
    }
    shape.iter().map(ToString::to_string).collect::<Vec<_>>().join("x")
}

/// `1 rank`, `2 ranks`
pub(crate) fn count(n: usize, one: &str) -> String {
    format!("{n} {one}{}", if n == 1 { "" } else { "s" })
}

/// `0-3, 7`
pub(crate) fn ranges(numbers: &[u32]) -> String {
    let mut parts: Vec<String> = Vec::new();
    let mut at = 0;
    while at < numbers.len() {
        let mut end = at;
        while end + 1 < numbers.len() && numbers[end].checked_add(1) == Some(numbers[end + 1]) {
            end += 1;
        }
        parts.push(match end - at {
            0 => numbers[at].to_string(),
            _ => format!("{}-{}", numbers[at], numbers[end]),
        });
        at = end + 1;
    }
    parts.join(", ")
}

fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Text from a file, with control characters written out, because a terminal would act on them.
pub(crate) fn safe(text: &str) -> String {
    if !text.contains(is_unsafe) {
        return text.into();
    }
    let escape =
        |c: char| if is_unsafe(c) { c.escape_default().to_string() } else { c.to_string() };
    text.chars().map(escape).collect()
}

/// Prints a table without spaces at line ends. Columns are two spaces apart; those in `right` are aligned to
/// the right.
pub(crate) fn table(
    out: &mut dyn Write,
    indent: &str,
    rows: &[Vec<String>],
    right: &[usize],
) -> io::Result<()> {
    let rows: Vec<Vec<String>> =
        rows.iter().map(|row| row.iter().map(|cell| safe(cell)).collect()).collect();
    let width = |column: usize| {
        rows.iter().filter_map(|r| r.get(column)).map(|c| c.chars().count()).max().unwrap_or(0)
    };
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    for row in &rows {
        let cells = row.iter().enumerate().map(|(i, cell)| {
            let pad = " ".repeat(widths[i].saturating_sub(cell.chars().count()));
            if right.contains(&i) { format!("{pad}{cell}") } else { format!("{cell}{pad}") }
        });
        let line = cells.collect::<Vec<_>>().join("  ");
        writeln!(out, "{indent}{}", line.trim_end())?;
    }
    Ok(())
}

/// Prints `data` as JSON, for programs.
pub(crate) fn json(out: &mut dyn Write, data: &impl serde::Serialize) -> io::Result<()> {
    // JSON allows these characters as they are, but a terminal would act on them.
    let json = serde_json::to_string_pretty(data)?;
    let mut start = 0;
    for (at, c) in json.char_indices().filter(|(_, c)| *c != '\n' && is_unsafe(*c)) {
        write!(out, "{}\\u{:04x}", &json[start..at], u32::from(c))?;
        start = at + c.len_utf8();
    }
    writeln!(out, "{}", &json[start..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_with_five_significant_digits() {
        for (x, text) in [
            (0.0, "0"),
            (0.1 + 0.2, "0.3"),
            (3.0, "3"),
            (-2.345_678, "-2.3457"),
            (12_345.6, "12346"),
            (1_234_567.0, "1.2346e6"),
            (0.000_123_456, "0.00012346"),
            (1.5e-7, "1.5e-7"),
            (f64::NAN, "nan"),
            (f64::NEG_INFINITY, "-inf"),
        ] {
            assert_eq!(number(x), text);
        }
    }

    #[test]
    fn times_are_formatted_as_utc_dates() {
        assert_eq!(time(1_735_689_599_999), "2024-12-31 23:59:59");
        assert_eq!(time(0), "-");
    }

    #[test]
    fn terminal_control_characters_are_escaped() {
        assert_eq!(safe("model/w🦀"), "model/w🦀");
        assert_eq!(safe("a\u{1b}[2Jb\n"), "a\\u{1b}[2Jb\\n");
    }

    #[test]
    fn consecutive_ranks_are_formatted_as_a_range() {
        assert_eq!(ranges(&[0, 1, 2, 5, 7, 8]), "0-2, 5, 7-8");
        assert_eq!(ranges(&[]), "");
    }
}
