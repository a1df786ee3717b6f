//! The command line of a program that holds several benchmarks.

use std::process::ExitCode;

pub struct Benchmark {
    pub name: &'static str,
    pub about: &'static str,
    pub run: fn(),
}

/// Runs the benchmark that the first argument names, or lists all.
pub fn main(benchmarks: &[Benchmark]) -> ExitCode {
    let name = positional_arguments().next();
    if let Some(benchmark) = benchmarks.iter().find(|benchmark| Some(benchmark.name) == name.as_deref()) {
        (benchmark.run)();
        return ExitCode::SUCCESS;
    }
    eprintln!("Name one of these benchmarks after `--`:");
    for Benchmark { name, about, .. } in benchmarks {
        eprintln!("  {name:<10}{about}");
    }
    if name.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// The arguments after the benchmark's name.
pub fn arguments() -> impl Iterator<Item = String> {
    positional_arguments().skip(1)
}

/// Leaves out the `--bench` that Cargo adds.
fn positional_arguments() -> impl Iterator<Item = String> {
    std::env::args().skip(1).filter(|argument| !argument.starts_with("--"))
}
