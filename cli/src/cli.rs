//! Parses the command line, runs the command, and turns its result into an exit code.
//!
//! Each enum of subcommands has `defer = true`, so clap builds only the options of the command that runs. A doc comment
//! on a struct of options would then replace that command's description, so those structs have plain comments.

use crate::aliases;
use crate::command_groups::with_grouped_help;
use crate::command_groups::with_overview;
use crate::commands::Command;
use crate::commands::LockCommand;
use crate::commands::become_command;
use crate::commands::server::ServerRunner;
use crate::commands::store::StoreRunner;
use crate::commands::worker::WorkerRunner;
use crate::configuration::Configuration;
use crate::configuration::Section;
use crate::context::StaleUse;
use crate::examples::with_examples;
use crate::options::GlobalOptions;
use crate::options::exit_codes_text;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Format;
use crate::output::Printer;
use crate::output::one_line;
use crate::shutdown::Shutdown;
use clap::CommandFactory;
use clap::FromArgMatches;
use clap::Parser;
use clap::error::ContextKind;
use clap::error::ContextValue;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::abridged;
use std::ffi::OsString;
use std::io::Write;

/// sdm manages the disks of KVM virtual machines on shared storage. Run `sdm demo` to try it.
#[derive(Parser, Debug)]
#[command(name = "sdm", version, arg_required_else_help = true)]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalOptions,
    #[command(subcommand)]
    pub command: Command,
}

/// The binary's functions for the commands that need crates on which this library does not depend.
#[derive(Clone, Copy)]
pub struct Runners {
    pub server: ServerRunner,
    pub worker: WorkerRunner,
    pub store: StoreRunner,
}

/// Parses the arguments of this process and runs the command.
pub fn run(runners: Runners) -> ExitCode {
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    let format = || requested_format(std::env::args_os());
    // Only help, aliases and errors need the whole tree, and building it takes longer than most commands.
    let matches = match Cli::command().try_get_matches_from(&arguments).or_else(|_| parse_fully(&mut arguments)) {
        Ok(matches) => matches,
        Err(error) => return usage(without_global_options(error), format()),
    };
    match Cli::from_arg_matches(&matches) {
        Ok(cli) => match configure(cli, &matches, arguments) {
            Ok(cli) => execute(cli, &StaleUse::of(&matches), runners),
            Err(failure) => Printer::new(format()).fail(&failure),
        },
        Err(error) => usage(without_global_options(error), format()),
    }
}

/// Parses with the whole tree, and replaces the aliases in `arguments`.
pub(crate) fn parse_fully(arguments: &mut Vec<OsString>) -> Result<clap::ArgMatches, clap::Error> {
    if matches!(&arguments[..], [_, help, all] if (help == "help" || help == "--help") && all == "--all") {
        return with_grouped_help(with_full_help(Cli::command())).try_get_matches_from(["sdm", "--help"]);
    }
    let mut tree = command_line();
    *arguments = aliases::expand(&tree, std::mem::take(arguments));
    tree.try_get_matches_from_mut(&*arguments).map_err(|error| aliases::with_guess(&tree, arguments, error))
}

/// Adds the configuration file's global options, by parsing the command line again with them.
fn configure(mut cli: Cli, matches: &clap::ArgMatches, mut arguments: Vec<OsString>) -> Result<Cli, Failure> {
    let configuration = Configuration::load(matches)?;
    let added = configuration.global_arguments();
    if !added.is_empty() {
        arguments.splice(1..1, added);
        cli = Cli::try_parse_from(arguments).map_err(|error| configuration.rejected(Section::Global, &error))?;
    }
    cli.global.configuration = configuration;
    Ok(cli)
}

/// The full command tree, with the overview and the examples in the help.
pub fn command_line() -> clap::Command {
    with_overview(with_full_help(Cli::command()))
}

/// The tree for completions and manual pages. The `help` subcommands would repeat the whole tree.
fn documented_tree() -> clap::Command {
    with_full_help(Cli::command().disable_help_subcommand(true))
}

/// Builds every subcommand, and adds the examples and the exit codes.
fn with_full_help(root: clap::Command) -> clap::Command {
    let mut tree = root.after_long_help(exit_codes_text());
    tree.build();
    with_examples(tree)
}

fn execute(cli: Cli, stale_use: &StaleUse, runners: Runners) -> ExitCode {
    let Cli { global, command } = cli;
    let printer = Printer::new(global.output);
    crate::output::set_verbose(global.verbose);
    if global.stale
        && let Err(failure) = stale_use.require_allowed()
    {
        return printer.fail(&failure);
    }
    // Install no signal handlers before exec: the command must keep the default actions.
    if let Command::Lock(LockCommand::Become { holder, command }) = &command {
        return printer.fail(&become_command(*holder, command));
    }
    let shutdown = Shutdown::listen().unwrap_or_else(|_| Shutdown::never());
    let runtime = match runtime_of(&command).build() {
        Ok(runtime) => runtime,
        Err(error) => {
            let message = format!("the runtime cannot start: {error}");
            return printer.fail(&Failure::new(Class::Internal, Reason::NoRuntime, message));
        }
    };
    let result = runtime.block_on(dispatch(command, &global, shutdown, runners));
    // A read from a hung file system must not delay the exit.
    runtime.shutdown_background();
    match result {
        Ok(code) => code,
        Err(failure) => {
            printer.fail(&stale_use.with_hint(global.configuration.with_endpoints_hint(failure), global.stale))
        }
    }
}

/// Chooses the runtime. A member runs its connections, Raft and request handlers on one thread, with separate threads
/// for blocking work, because thread wakeups cost a third of its CPU time under load. Client commands mostly wait, so
/// they also use one thread. TOKIO_WORKER_THREADS overrides this.
fn runtime_of(command: &Command) -> tokio::runtime::Builder {
    let moves_data = matches!(command, Command::Worker(_) | Command::Demo(_) | Command::Backup(_));
    let uses_threads = moves_data || std::env::var_os("TOKIO_WORKER_THREADS").is_some();
    let mut runtime = if uses_threads {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    runtime.enable_all();
    runtime
}

async fn dispatch(
    command: Command,
    global: &GlobalOptions,
    shutdown: Shutdown,
    runners: Runners,
) -> Result<ExitCode, Failure> {
    match command {
        Command::Server(command) => (runners.server)(command, global, shutdown).await,
        Command::Host(command) => command.run(global, shutdown).await,
        Command::Worker(command) if command.is_process() => (runners.worker)(command, global, shutdown).await,
        Command::Demo(command) => command.run(global, shutdown).await,
        Command::Completions(command) => command.run(documented_tree()),
        Command::Generate(command) => command.run(&documented_tree()),
        Command::Hook(command) => Ok(command.run()),
        Command::Mapper => crate::commands::mapper::run(shutdown).await,
        Command::Lock(LockCommand::Acquire(command)) => command.run(global, shutdown).await,
        Command::Cert(command) if command.needs_no_identity() => {
            operate(Command::Cert(command), &GlobalOptions { tls_dir: None, ..global.clone() }, shutdown, runners.store)
                .await
        }
        command => operate(command, global, shutdown, runners.store).await,
    }
}

/// Runs a client command until it finishes, times out or is interrupted.
async fn operate(
    command: Command,
    global: &GlobalOptions,
    shutdown: Shutdown,
    run_store: StoreRunner,
) -> Result<ExitCode, Failure> {
    crate::logging::begin_quiet(global.log_format);
    let timeout = global.timeout()?;
    let mut context = global.context(shutdown)?.within(timeout);
    context.printer.spares_stdout = command.writes_data_to_stdout();
    global.warn_of_secret(&context.printer);
    let ends_itself = command.ends_itself();
    let result = tokio::select! {
        result = command.operate(&context, run_store) => result,
        failure = context.cancelled(), if !ends_itself => Err(failure),
    };
    let result = match result {
        Err(failure) => Err(context.abort_on_interrupt(failure).await),
        done => done,
    };
    context.warn_of_stale_reads();
    // Remove partial files here, because a thread that is still writing one is not cancelled.
    context.parts.remove_all();
    result
}

/// Removes global options from an error's usage line. clap lists those that were given, even through the environment,
/// as if they were required.
fn without_global_options(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::StyledStr(usage)) = error.remove(ContextKind::Usage) else { return error };
    let mut text = usage.to_string();
    // An argument can be displayed only after `build`.
    let mut tree = Cli::command();
    tree.build();
    for option in tree.get_arguments().filter(|argument| argument.is_global_set()) {
        text = text.replace(&format!(" {option}"), "");
    }
    error.insert(ContextKind::Usage, ContextValue::StyledStr(text.into()));
    error
}

/// Prints a clap error in the requested format. Help and version requests count as success.
fn usage(error: clap::Error, format: Format) -> ExitCode {
    use clap::error::ErrorKind;
    let is_help_or_version = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    // If the output is closed, the exit code still reports the result.
    if is_help_or_version {
        _ = error.print();
        return ExitCode::Done;
    }
    if format == Format::Table {
        // clap repeats a bad argument as it is.
        let lines: String = error.render().to_string().lines().map(|line| abridged(&one_line(line)) + "\n").collect();
        _ = std::io::stderr().write_all(lines.as_bytes());
        return ExitCode::Usage;
    }
    Printer::new(format).fail(&usage_failure(&error))
}

/// Converts a clap error to a one-line failure, with clap's tips and usage as the hint.
fn usage_failure(error: &clap::Error) -> Failure {
    let text = error.render().to_string();
    let mut lines = text.lines().map(str::trim);
    let wrong: Vec<&str> = lines.by_ref().take_while(|line| !line.is_empty()).collect();
    let message = match (error.kind(), wrong.as_slice()) {
        (clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand, _) => "a command is missing".to_owned(),
        (_, [first]) => (*first).to_owned(),
        (_, [first, named @ ..]) => format!("{first} {}", named.join(", ")),
        (_, []) => text.clone(),
    };
    let advice = |line: &&str| line.starts_with("tip: ") || line.starts_with("Usage: ");
    let hint = text.lines().map(str::trim).filter(advice).collect::<Vec<_>>().join("; ");
    Refusal::new(Class::Invalid, Reason::Usage, message.trim_start_matches("error: "))
        .hint(format!("{hint}; add --help to see all options"))
        .into()
}

/// Finds the requested output format without clap, which has just rejected the arguments.
fn requested_format(arguments: impl Iterator<Item = OsString>) -> Format {
    let arguments: Vec<String> = arguments.map(|argument| argument.to_string_lossy().into_owned()).collect();
    let is_json = |value: &str| matches!(value.to_ascii_lowercase().as_str(), "json" | "jsonl");
    let joined = |argument: &String| {
        let value = ["--output=", "-o=", "-o"].into_iter().find_map(|option| argument.strip_prefix(option));
        value.is_some_and(is_json)
    };
    let apart =
        |pair: &[String]| matches!(pair, [name, value] if (name == "-o" || name == "--output") && is_json(value));
    if arguments.iter().any(joined) || arguments.windows(2).any(apart) { Format::Json } else { Format::Table }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split(' '))
    }

    #[test]
    fn command_tree_is_valid() {
        command_line().debug_assert();
    }

    fn assert_choices_ignore_case(command: &clap::Command) {
        for argument in command.get_arguments() {
            let has_choices = argument.get_action().takes_values() && !argument.get_possible_values().is_empty();
            assert!(!has_choices || argument.is_ignore_case_set(), "{argument} of {command} needs ignore_case");
        }
        for subcommand in command.get_subcommands() {
            assert_choices_ignore_case(subcommand);
        }
    }

    #[test]
    fn every_fixed_set_of_values_is_accepted_in_any_letter_case() {
        assert_choices_ignore_case(&command_line());
    }

    #[test]
    fn no_options_of_a_subcommand_are_built_before_it_runs() {
        let mut commands = vec![Cli::command()];
        while let Some(command) = commands.pop() {
            for subcommand in command.get_subcommands() {
                assert_eq!(subcommand.get_arguments().count(), 0, "the subcommands of {command} need `defer = true`");
                commands.push(subcommand.clone());
            }
        }
    }

    #[test]
    fn the_help_lists_the_global_options_last() {
        let help = command_line().try_get_matches_from(["sdm", "disk", "move", "-h"]).unwrap_err().to_string();
        assert!(help.find("Change options:").unwrap() < help.find("Global options:").unwrap(), "{help}");
    }

    #[test]
    fn global_options_parse_before_or_after_the_noun() {
        for line in [
            "sdm -o json --endpoints a:1,b:1 disk list",
            "sdm disk -o json --endpoints a:1,b:1 list",
            "sdm disk list -o json --endpoints a:1,b:1",
            "sdm worker --endpoints a:1,b:1 list --output=json",
            "sdm -ojson status --endpoints a:1,b:1",
        ] {
            let cli = parsed(line).unwrap_or_else(|error| panic!("{line}: {error}"));
            assert_eq!(cli.global.output, Format::Json, "{line}");
            assert_eq!(cli.global.endpoints, ["a:1", "b:1"], "{line}");
        }
    }

    #[test]
    fn every_command_of_the_manual_parses() {
        for line in [
            "sdm coordinator --name a --listen 127.0.0.1:0 --data-dir /d --bootstrap",
            "sdm coordinator --name a --listen 127.0.0.1:0 --data-dir /d --join b:1 --learner --advertise c:1",
            "sdm coordinator --name a --listen 127.0.0.1:0 --data-dir /d",
            "sdm worker --name w --listen x:0 --data-dir /d --coordinators a:1,b:1 --reach /x,/y --advertise c:1",
            "sdm worker list --wait 2",
            "sdm demo --dir /d --size 1GiB --keep",
            "sdm status --check --wait",
            "sdm status --wait=5s",
            "sdm member list",
            "sdm domain create nfs1 --path /p --local --request-id x --no-wait",
            "sdm domain maintenance nfs1 --reason switch",
            "sdm domain activate nfs1 --dry-run",
            "sdm domain rename nfs1 archive",
            "sdm domain detach nfs1 --yes",
            "sdm domain attach /srv/a/6f1c2a0e-8f0b-5c53-9d0e-0d6a2d0f7a11 --local --name b --rename-prefix old-",
            "sdm domain delete nfs1 --yes",
            "sdm domain check nfs1 --hash",
            "sdm disk attach web-01 --host kvm1 --read-only --session 7 --reason vm",
            "sdm disk attach web-01 --host kvm1 --durable",
            "sdm disk detach web-01 --host kvm1 --stopped --reason looked",
            "sdm disk attachments web-01 --host kvm1",
            "sdm worker show kvm1",
            "sdm worker drain kvm1 --reason memory",
            "sdm worker undrain kvm1",
            "sdm worker remove kvm1 --yes",
            "sdm worker confirm-down kvm1 --session 7 --reason dead",
            "sdm domain list",
            "sdm domain show nfs1",
            "sdm disk create web-01 --domain nfs1 --size 10G --format qcow2",
            "sdm disk import FILE --name web-01 --domain nfs1 --format raw --no-wait-lock",
            "sdm disk export web-01 FILE --overwrite",
            "sdm disk export web-01 - --format qcow2 --compress zst",
            "sdm disk export web-01 FILE --snapshot s --collapse",
            "sdm disk move web-01 --to nfs2 --no-wait --wait-lock 30s --reason because",
            "sdm disk delete web-01",
            "sdm disk list --domain nfs1",
            "sdm disk show web-01",
            "sdm disk tree web-01",
            "sdm disk create a --domain d --size 1G --preallocate --description words --dry-run",
            "sdm disk rename web-01 web-old --dry-run",
            "sdm disk describe web-01 words",
            "sdm disk resize web-01 +10G --dry-run",
            "sdm disk copy web-01 web-02 --to nfs2 --format qcow2 --preallocate --snapshot s --collapse",
            "sdm disk clone web-01 web-02 --linked --snapshot s",
            "sdm disk clone web-01 web-02 --full",
            "sdm disk convert web-01 --format raw --preallocate",
            "sdm snapshot create web-01",
            "sdm snapshot create web-01 before --description words --no-wait",
            "sdm snapshot list web-01",
            "sdm snapshot show web-01 before",
            "sdm snapshot delete web-01 before --in-place",
            "sdm snapshot revert web-01 before --discard-newer",
            "sdm template make web-01 base --to nfs2 --snapshot s --format qcow2",
            "sdm template list --domain nfs1",
            "sdm template show base",
            "sdm template delete base",
            "sdm volume show ID",
            "sdm volume set-illegal ID --reason because",
            "sdm volume set-legal ID --reason because",
            "sdm volume repair web-01",
            "sdm volume accept ID --reason why",
            "sdm lock list",
            "sdm lock show 812",
            "sdm lock explain user/backup",
            "sdm lock release 812 --session 41/41 --dry-run",
            "sdm lock break 812 --reason because --dry-run",
            "sdm lock acquire disk/web-01 domain/nfs2:IX -- sdm disk move web-01 --to nfs2",
            "sdm events --since 812 --follow --kind txn -o jsonl",
            "sdm explain web-01",
            "sdm txn list --kind disk --object web-01 --since 2h --actor ann",
            "sdm txn watch ID",
            "sdm txn retry ID --dry-run",
            "sdm txn log --object disk/web-01 --since 1h --actor ann -o jsonl",
            "sdm lock acquire backup -- rsync -a /a /b",
            "sdm lock acquire user/backup --mode S --wait 5m --ttl 30s --reason nightly -- true",
            "sdm txn list --open",
            "sdm txn show ID",
            "sdm txn abort ID --reason because",
            "sdm job list",
            "sdm gc run --no-wait",
            "sdm gc list",
            "sdm backup create FILE --force",
            "sdm backup verify FILE",
            "sdm backup restore FILE --data-dir /d",
            "sdm backup restore FILE --data-dir /d --name a --advertise a:1",
            "sdm backup restore FILE --data-dir /d --name a --listen a:1",
            "sdm backup reconcile --dry-run --take-from ID",
            "sdm backup reconcile --adopt ID,ID",
            "sdm backup reconcile --release --without nfs1,nfs2",
            "sdm offline dump /d --from 1 --to 9",
            "sdm offline verify /d --scratch /var/tmp",
            "sdm offline replay /d --to 9 --dump disks",
            "sdm worker --name w --listen x:0 --data-dir /d --coordinators a:1 --readmit ID",
            "sdm bench locks --clients 64 --seconds 10",
            "sdm bench txns --clients 8 --seconds 5 -o json",
            "sdm request-id",
            "sdm version",
            "sdm exit-codes",
        ] {
            assert!(parsed(line).is_ok(), "{line}: {}", parsed(line).err().map(|e| e.to_string()).unwrap_or_default());
        }
    }

    #[test]
    fn the_usage_of_an_error_names_no_global_option() {
        for line in ["sdm --endpoints a:1 -o json disk create x", "sdm disk move x --timeout 5s"] {
            let error = without_global_options(parsed(line).unwrap_err()).render().to_string();
            let usage = error.lines().find(|line| line.starts_with("Usage:")).unwrap_or_default();
            assert!(usage.contains("sdm disk "), "{error}");
            for option in ["--endpoints", "--output", "--timeout"] {
                assert!(!usage.contains(option), "{usage}");
            }
        }
    }

    #[test]
    fn json_usage_error_lists_arguments_and_usage() {
        let error = |line: &str| usage_failure(&without_global_options(parsed(line).unwrap_err())).refusal;
        let missing = error("sdm disk create");
        assert!(
            missing.message.as_str().contains("<NAME>") && missing.message.as_str().contains("--size <"),
            "{missing}"
        );
        assert!(
            !missing.message.as_str().contains('\n') && missing.hint.as_str().contains("Usage: sdm disk create"),
            "{missing}"
        );
        let typo = error("sdm disk lst");
        assert!(typo.message.as_str().contains("'lst'") && typo.hint.as_str().contains("'list'"), "{typo}");
        let value = error("sdm disk create x --domain d --size 1G --format vmdk");
        assert!(value.message.as_str().contains("raw") && value.message.as_str().contains("qcow2"), "{value}");
        assert_eq!(error("sdm disk").message.as_str(), "a command is missing");
    }

    #[test]
    fn conflicting_options_are_refused() {
        for line in [
            "sdm coordinator --name a --listen x:1 --data-dir /d --bootstrap --join b:1",
            "sdm disk move web-01 --to nfs2 --wait-lock 1s --no-wait-lock",
            "sdm disk move web-01",
            "sdm nonsense",
            "sdm lock acquire backup",
            "sdm lock acquire backup true",
            "sdm disk create web-01 --domain d --size 1G --format vmdk",
        ] {
            assert!(parsed(line).is_err(), "{line}");
        }
    }

    #[test]
    fn the_requested_format_is_known_even_when_the_arguments_are_wrong() {
        let format = |line: &str| requested_format(line.split(' ').map(OsString::from));
        assert_eq!(format("sdm nonsense -o json"), Format::Json);
        assert_eq!(format("sdm --output=json nonsense"), Format::Json);
        assert_eq!(format("sdm nonsense -o table json"), Format::Table);
    }
}
