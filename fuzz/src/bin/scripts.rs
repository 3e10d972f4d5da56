//! Runs random scripts without a fuzzer. Stops at the first failure, and saves a shortened script.

use clap::Parser;
use multibeam_testkit::script;
use std::panic::catch_unwind;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

/// Runs random scripts for a node, and saves the first that fails.
#[derive(Parser)]
struct Args {
    /// Seed of the first script.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Number of scripts.
    #[arg(long, default_value_t = 10_000)]
    count: u64,
    /// File for a failing script, which is shortened first.
    #[arg(long, default_value = "fuzz/artifacts/script")]
    save: PathBuf,
}

/// The last panic with its location.
static PANIC: Mutex<String> = Mutex::new(String::new());

fn main() -> std::process::ExitCode {
    let args = Args::parse();
    std::panic::set_hook(Box::new(|info| {
        *PANIC.lock().unwrap_or_else(PoisonError::into_inner) = info.to_string().replace('\n', " ");
    }));
    for seed in args.from..args.from + args.count {
        let bytes = script::random(seed);
        let Some(error) = failure(&bytes) else { continue };
        let short = shorten(bytes);
        let saved = args.save.parent().map_or(Ok(()), std::fs::create_dir_all);
        let saved = saved.and_then(|()| std::fs::write(&args.save, &short));
        eprintln!("{seed}: {error}");
        eprintln!("shortened to {} bytes: {}", short.len(), failure(&short).unwrap_or_default());
        match saved {
            Ok(()) => eprintln!("saved as {}", args.save.display()),
            Err(error) => eprintln!("cannot save {}: {error}", args.save.display()),
        }
        return std::process::ExitCode::FAILURE;
    }
    println!("{} scripts passed", args.count);
    std::process::ExitCode::SUCCESS
}

/// The error or panic message of a failing script.
fn failure(bytes: &[u8]) -> Option<String> {
    match catch_unwind(|| script::run(bytes).err()) {
        Ok(error) => error,
        Err(_) => Some(PANIC.lock().unwrap_or_else(PoisonError::into_inner).clone()),
    }
}

/// Truncates the script and sets bytes to 0 as long as it still fails.
fn shorten(mut bytes: Vec<u8>) -> Vec<u8> {
    let mut step = bytes.len() / 2;
    while step > 0 {
        while bytes.len() > step && failure(&bytes[..bytes.len() - step]).is_some() {
            bytes.truncate(bytes.len() - step);
        }
        step /= 2;
    }
    for at in 0..bytes.len() {
        let byte = std::mem::take(&mut bytes[at]);
        if byte != 0 && failure(&bytes).is_none() {
            bytes[at] = byte;
        }
    }
    bytes
}
