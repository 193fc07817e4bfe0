//! The report as one page.
//!
//! # Invariants
//!
//! - The page has no script and loads nothing.
//! - Every string from the run passes through [`escape`].

use super::{Data, categories, duration};
use crate::text;

const HEAD: &str = r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<style>
body { font: 15px/1.5 system-ui, sans-serif; max-width: 66rem; margin: 2rem auto; padding: 0 1rem;
       color: #1c2128; background: #fff; overflow-wrap: anywhere }
h1 { font-size: 1.2rem; margin: 0 }
h2 { font-size: 1.05rem; margin: 2rem 0 .5rem }
#goodput { font-size: 1.8rem; margin: 0 0 1rem }
#goodput::first-letter { text-transform: uppercase }
.advice { border-left: 4px solid #d55e00; background: #fdf0e6; padding: .6rem 1rem }
.scroll { overflow-x: auto }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; white-space: nowrap }
th, td { padding: .25rem .7rem; text-align: right; border-bottom: 1px solid #d8dee4 }
th, .axis { font-size: .82rem; color: #555e68 }
tr > :first-child { text-align: left; padding-left: 0 }
.axis { display: flex; justify-content: space-between }
svg { display: block; width: 100%; height: 16rem; background: #f6f8fa }
polyline { fill: none; stroke: #1c2128; stroke-width: 2; vector-effect: non-scaling-stroke }
rect { fill: var(--color) }
i { display: inline-block; width: .8em; height: .8em; margin-right: .5em; background: var(--color) }
.training { --color: #009e73 } .save { --color: #f0c030 } .repeated { --color: #d55e00 }
.restarts { --color: #0072b2 } .downtime { --color: #6e7781 } .unknown { --color: #d0d7de }
</style>
"#;

fn escape(text: &str) -> String {
    let text = text::safe(text).replace('&', "&amp;").replace('"', "&quot;");
    text.replace('<', "&lt;").replace('>', "&gt;")
}

fn table(title: &str, rows: &[Vec<String>]) -> String {
    let mut html = format!("<h2>{title}</h2>\n<div class=\"scroll\"><table>\n");
    for (index, row) in rows.iter().enumerate() {
        let tag = if index == 0 { "th" } else { "td" };
        html += "<tr>";
        html.extend(row.iter().map(|cell| format!("<{tag}>{}</{tag}>", escape(cell))));
        html += "</tr>\n";
    }
    html + "</table></div>\n"
}

/// The step over time, above a bar with the categories.
fn timeline(data: &Data) -> String {
    let total: f64 = data.starts.iter().map(|start| start.seconds.wall()).sum();
    let low = data.starts.iter().map(|start| start.resumed_step.unwrap_or(0)).min().unwrap_or(0);
    let high = data.starts.iter().map(|start| start.last_step).max().unwrap_or(0).max(low);
    let y = |step: u64| 80.0 - 76.0 * step.saturating_sub(low) as f64 / (high - low).max(1) as f64;
    let mut bars = String::new();
    let mut line = String::new();
    let mut x = 0.0;
    for start in &data.starts {
        let first = start.resumed_step.unwrap_or(0);
        line += &format!("{x:.2},{:.2} ", y(first));
        for (name, seconds) in categories(&start.seconds) {
            let width = 1000.0 * seconds / total;
            bars += &format!(
                "<rect class=\"{name}\" x=\"{x:.2}\" y=\"85\" width=\"{width:.2}\" height=\"15\">\
                 <title>start {}: {name}, {}</title></rect>\n",
                start.attempt,
                duration(seconds)
            );
            x += width;
            let step = match name {
                "restarts" => first,
                "training" => continue, // The stalls are spread over it.
                "save stalls" => start.kept_step,
                _ => start.last_step,
            };
            line += &format!("{x:.2},{:.2} ", y(step));
        }
    }
    let tick = |n: u8| format!("<span>{}</span>", duration(total * f64::from(n) / 4.0));
    let ticks: String = (0..=4).map(tick).collect();
    format!(
        "<h2>Timeline</h2>\n<div class=\"axis\">The line shows the step, from {low} to {high}. The bar sums \
         up each category within a start.</div>\n<svg viewBox=\"0 0 1000 100\" preserveAspectRatio=\"none\" \
         role=\"img\" aria-label=\"The step over time\">\n{bars}<polyline points=\"{line}\"/></svg>\n\
         <div class=\"axis\">{ticks}</div>\n"
    )
}

pub(super) fn page(data: &Data) -> String {
    let run = escape(&data.destination);
    let headline = data.headline();
    let mut html = format!("{HEAD}<title>tierkeep report: {run}</title>\n<h1>{run}</h1>\n");
    html += &format!("<p id=\"goodput\">{headline}</p>\n");
    html.extend(
        data.advice.iter().map(|it| format!("<p class=\"advice\">{}</p>\n", escape(&it.text))),
    );
    html += "<table>\n";
    for row in data.time_rows() {
        html +=
            &format!("<tr><td><i class=\"{}\"></i>{}</td></tr>\n", row[0], row.join("</td><td>"));
    }
    html += "</table>\n";
    html += &timeline(data);
    html += &table("Starts", &data.start_rows());
    html.extend(data.notes.iter().map(|note| format!("<p>Note: {}.</p>\n", escape(note))));
    let mut rows = vec![["STEP", "SAVED (UTC)", "TAGS"].map(String::from).to_vec()];
    for it in &data.checkpoints {
        rows.push(vec![it.step.to_string(), text::time(it.saved_unix_ms), it.tags.join(", ")]);
    }
    html + &table("Checkpoints", &rows) + "</html>\n"
}
