//! `multibeam ready`: the readiness check as a command, for containers without `curl`.

use super::admin_client::{AdminArgs, Question};
use super::{Failure, run_client};
use clap::Args;

#[derive(Debug, Args)]
pub(super) struct ReadyArgs {
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) fn ready(args: &ReadyArgs) -> Result<(), Failure> {
    let node = args.admin.address();
    let answer = run_client(async { Ok(args.admin.request(&Question::Look("/readyz")).await?) })?;
    match answer.word("why") {
        Some(why) if !answer.is_good() => Err(format!("{node} is not ready: {why}").into()),
        Some(_) | None => Ok(answer.good(node).map(drop)?),
    }
}
