//! `GET /flame`: the flame graph of this node's shards.

use super::api::query;
use super::problem::Problem;
use super::types::{FlameGraph, FlameRequest, sorted_json};
use super::{Admin, json};
use crate::linux::monitor::{Sampling, WINDOW, flame};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use std::sync::Arc;
use std::time::Duration;

/// Answers with a [`FlameGraph`], or with 503 if the node takes no samples.
pub(super) async fn flame(
    State(admin): State<Admin>,
    options: Result<Query<FlameRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let FlameRequest { all, seconds, off_cpu_seconds } = query(options)?;
    let profile = Arc::clone(&admin.monitor()?.profile);
    let seconds_max = WINDOW.as_secs();
    if seconds.max(off_cpu_seconds) > Some(seconds_max) {
        return Err(Problem::malformed(format!(
            "a node keeps the samples of {seconds_max} s; ask for at most that"
        )));
    }
    let seconds = seconds.unwrap_or(seconds_max);
    // This only turns the sampling of waits on, so they appear in the graphs of later requests.
    profile.sample_waits(Duration::from_secs(off_cpu_seconds.unwrap_or(0)));
    // Without `all`, only the samples of the slowest 1 % of the turns count.
    let window = profile.window(Duration::from_secs(seconds), !all);
    let note = window.sampling.shortcoming();
    if matches!(window.sampling, Sampling::Off | Sampling::Refused(_)) {
        return Err(Problem::unavailable(note.unwrap_or_default()));
    }
    let body = admin.in_background(move || {
        let folded = flame::fold(&window);
        let heading = flame::Heading::of(&window, seconds, !all);
        let svg = flame::svg(&folded, &heading);
        // This conversion also belongs in the background, because a graph may have many stacks.
        sorted_json(&FlameGraph {
            title: heading.title,
            warning: heading.warning,
            note,
            turns: window.turns,
            p99_us: window.p99_us,
            samples: window.samples,
            svg,
            stacks_us: folded,
        })
    });
    Ok(json(StatusCode::OK, &body.await?))
}
