//! Checks that every `sdm ...` command in a message or a manual page parses. Commands are collected from all string
//! literals of the workspace, up to the punctuation that ends them, with sample values for placeholders. In backticks,
//! in parentheses or alone, a bare command name is also accepted.

use crate::aliases::ALIASES;
use crate::aliases::expand;
use crate::cli::Cli;
use crate::cli::command_line;
use clap::Parser;
use clap::error::ErrorKind;
use std::path::Path;
use std::path::PathBuf;
use std::sync::LazyLock;

static TREE: LazyLock<clap::Command> = LazyLock::new(command_line);

/// Source directories whose messages reach users, relative to the workspace root.
const SOURCE_DIRS: [&str; 12] = [
    "proto/src",
    "server/src",
    "vm-xml/src",
    "client/src",
    "mirror/src",
    "raft-store/src",
    "state/src",
    "coordinator/src",
    "host-io/src",
    "storage-worker/src",
    "cli/src",
    "sdm/src",
];

/// Generated pages. Their text comes from the sources, and their usage lines are not commands.
const GENERATED_PAGES: [&str; 2] = ["cli.md", "errors.md"];

/// A command line found in a text.
#[derive(Debug)]
struct Mention {
    place: String,
    words: String,
    /// The command is in backticks, in parentheses or alone, so it may be a bare command name.
    quoted: bool,
}

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Collects all files with this extension under a directory.
fn collect_files(directory: &Path, extension: &str, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display())) {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_files(&path, extension, found);
        } else if path.extension().is_some_and(|actual| actual == extension) {
            found.push(path);
        }
    }
}

/// Returns the string literals of a source file, skipping comments and the test module.
fn strings(source: &str) -> Vec<String> {
    let source = source.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    let (mut found, mut rest) = (Vec::new(), source);
    while let Some(at) = rest.find(['"', '/', '\'']) {
        let (before, from) = rest.split_at(at);
        rest = if from.starts_with("//") {
            from.split_once('\n').map_or("", |(_, after)| after)
        } else if from.starts_with('"') {
            let raw = before.trim_end_matches('#').ends_with('r') && !before.ends_with("br");
            let (text, after) = if raw { raw_string(before, from) } else { string(from) };
            found.push(text);
            after
        } else if from.starts_with("'\"'") {
            from.get(3..).unwrap_or_default()
        } else if from.starts_with("'\\") {
            // Skip an escaped character literal.
            from.get(3..).unwrap_or_default()
        } else {
            from.get(1..).unwrap_or_default()
        };
    }
    found
}

fn raw_string<'a>(before: &str, from: &'a str) -> (String, &'a str) {
    let hashes = before.len() - before.trim_end_matches('#').len();
    let end = format!("\"{}", "#".repeat(hashes));
    let text = from.get(1..).unwrap_or_default();
    text.split_once(&end).map_or((String::new(), ""), |(text, after)| (text.to_owned(), after))
}

/// Splits off the string literal at the start of `from`.
fn string(from: &str) -> (String, &str) {
    let (mut text, mut characters) = (String::new(), from.char_indices().skip(1));
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return (text, from.get(at + 1..).unwrap_or_default()),
            '\\' => match characters.next() {
                Some((_, 'n')) => text.push('\n'),
                // The literal continues at the first non-blank character of the next line.
                Some((at, '\n')) => {
                    let after = from.get(at + 1..).unwrap_or_default();
                    let (joined, rest) = string_after(after.trim_start());
                    return (text + &joined, rest);
                }
                Some((_, other)) => text.push(other),
                None => break,
            },
            other => text.push(other),
        }
    }
    (text, "")
}

fn string_after(from: &str) -> (String, &str) {
    let begun = format!("\"{from}");
    let (text, rest) = string(&begun);
    let length = rest.len();
    (text, from.get(from.len() - length..).unwrap_or_default())
}

fn mentions(place: &str, text: &str, nouns: &[String]) -> Vec<Mention> {
    let mut found = Vec::new();
    for (at, _) in text.match_indices("sdm ") {
        let (before, from) = text.split_at(at);
        if before.ends_with(|c: char| c.is_alphanumeric() || "-_/.$".contains(c)) {
            continue;
        }
        let noun = from.split([' ', '`', ',', ';', ')', ':', '.', '\n']).nth(1).unwrap_or_default();
        if !nouns.iter().any(|known| known == noun) {
            continue;
        }
        let ticked = before.ends_with('`');
        let words = if ticked { from.split('`').next().unwrap_or_default() } else { cut_command(from) };
        let quoted = ticked
            || words == text
            || (before.ends_with('(') && from.get(words.len()..).is_some_and(|c| c.starts_with(')')));
        found.push(Mention { place: place.to_owned(), words: words.to_owned(), quoted });
    }
    found
}

/// Cuts a command line at a line end, at punctuation, or at a word that continues the sentence.
fn cut_command(from: &str) -> &str {
    let (mut in_quotes, mut in_braces) = (false, false);
    let mut end = from.len();
    for (at, character) in from.char_indices() {
        match character {
            '"' => in_quotes = !in_quotes,
            '{' | '}' => in_braces = character == '{',
            _ if in_quotes || in_braces => continue,
            '\n' | ';' | ',' | '(' | ')' | '`' => end = at,
            '.' | ':' if from.get(at + 1..).is_none_or(|next| next.is_empty() || next.starts_with([' ', '\n'])) => {
                end = at
            }
            // Before an option, a dash is an argument: standard input or output.
            ' ' if from.get(at..).is_some_and(|rest| rest.starts_with(" - --")) => continue,
            ' ' if [" or ", " and ", " && ", " - ", " -> "]
                .iter()
                .any(|word| from.get(at..).is_some_and(|f| f.starts_with(word))) =>
            {
                end = at;
            }
            _ => continue,
        }
        if end == at {
            break;
        }
    }
    from.get(..end).unwrap_or_default()
}

/// Splits a command line into arguments, replacing placeholders with sample values.
fn arguments(words: &str) -> Vec<String> {
    let mut arguments: Vec<String> = Vec::new();
    let mut word = String::new();
    let (mut in_quotes, mut in_braces) = (false, false);
    for character in words.chars().chain([' ']) {
        match character {
            '"' => in_quotes = !in_quotes,
            '{' => in_braces = true,
            '}' => {
                in_braces = false;
                word.push('1');
            }
            _ if in_braces => {}
            '[' | ']' | '…' | '\\' => {}
            // Only the first alternative is checked, and a redirection is not an argument.
            ' ' if word == "|" || word == ">" => return arguments,
            ' ' if !in_quotes => {
                if !word.is_empty() {
                    let stands_for = sample_value(arguments.last().map(String::as_str), &word);
                    arguments.push(stands_for);
                }
                word.clear();
            }
            other => word.push(other),
        }
    }
    arguments
}

/// Returns a sample value for a word: the first alternative, a disk format, or a number for a placeholder.
fn sample_value(before: Option<&str>, word: &str) -> String {
    let first = word.split('|').next().unwrap_or_default();
    let stands_for_something = first.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    match before {
        Some("--format") if !matches!(first, "raw" | "qcow2") => "raw".to_owned(),
        _ if stands_for_something => "1".to_owned(),
        _ => first.to_owned(),
    }
}

/// Whether the arguments are only a command name and, optionally, names of its options.
fn is_name(arguments: &[String]) -> bool {
    let mut tree = command_line();
    for word in arguments.iter().skip(1) {
        let option = word.strip_prefix("--").map(|name| tree.get_arguments().any(|own| own.get_long() == Some(name)));
        match (option, tree.find_subcommand(word)) {
            (Some(known), _) if known => {}
            (None, Some(command)) => tree = command.clone(),
            _ => return false,
        }
    }
    true
}

/// Returns the parse error of a command line, if any.
fn parse_error(mention: &Mention) -> Option<String> {
    let arguments = expand(&TREE, arguments(&mention.words).into_iter().map(Into::into).collect());
    let arguments: Vec<String> = arguments.into_iter().map(|word| word.into_string().unwrap()).collect();
    if mention.quoted && is_name(&arguments) {
        return None;
    }
    let error = Cli::try_parse_from(&arguments).err().filter(|error| error.kind() != ErrorKind::DisplayHelp)?;
    let first = error.to_string().lines().take(2).collect::<Vec<_>>().join(" ");
    Some(format!("{}: {}\n    {first}", mention.place, mention.words))
}

fn nouns() -> Vec<String> {
    let commands = TREE.get_subcommands().map(clap::Command::get_name).filter(|name| *name != "help");
    // "sdm cluster" also begins sentences.
    commands.chain(ALIASES.iter().map(|(alias, _)| *alias)).map(str::to_owned).collect()
}

#[test]
fn every_command_in_a_message_parses() {
    let (root, nouns) = (workspace(), nouns());
    let mut files = Vec::new();
    for directory in SOURCE_DIRS {
        collect_files(&root.join(directory), "rs", &mut files);
    }
    // This file contains deliberately invalid commands.
    files.retain(|file| !file.ends_with("hint_tests.rs"));
    let mut found = Vec::new();
    for file in &files {
        let place = file.strip_prefix(&root).unwrap_or(file).display().to_string();
        let source = std::fs::read_to_string(file).unwrap();
        found.extend(strings(&source).iter().flat_map(|text| mentions(&place, text, &nouns)));
    }
    // Guard against a scanner that finds nothing.
    assert!(found.len() > 200, "only {} command lines were found", found.len());
    let bad: Vec<String> = found.iter().filter_map(parse_error).collect();
    assert!(bad.is_empty(), "{} of {} cannot be typed:\n{}", bad.len(), found.len(), bad.join("\n"));
}

#[test]
fn every_command_in_the_docs_parses() {
    let (root, nouns) = (workspace(), nouns());
    let mut pages = Vec::new();
    collect_files(&root.join("docs"), "md", &mut pages);
    pages.retain(|page| !GENERATED_PAGES.iter().any(|name| page.ends_with(name)));
    pages.push(root.join("README.md"));
    pages.push(root.join("packaging/monitoring/alerts.yml"));
    let mut found = Vec::new();
    for page in &pages {
        let place = page.strip_prefix(&root).unwrap_or(page).display().to_string();
        found.extend(mentions(&place, &std::fs::read_to_string(page).unwrap(), &nouns));
    }
    assert!(found.len() > 100, "only {} command lines were found", found.len());
    let bad: Vec<String> = found.iter().filter(|mention| mention.quoted).filter_map(parse_error).collect();
    assert!(bad.is_empty(), "{} cannot be typed:\n{}", bad.len(), bad.join("\n"));
}

#[test]
fn the_scanner_extracts_strings_and_commands() {
    let source = "let x = '\"'; // sdm disk \"none\"\nhint(\"see sdm disk list; or \\\n   sdm txn show {id}, now\", r#\"a \"b\" c\"#)";
    assert_eq!(strings(source), ["see sdm disk list; or sdm txn show {id}, now", "a \"b\" c"]);
    let nouns = ["disk".to_owned(), "txn".to_owned()];
    let found = mentions("here", &strings(source)[0], &nouns);
    let words: Vec<&str> = found.iter().map(|mention| mention.words.as_str()).collect();
    assert_eq!(words, ["sdm disk list", "sdm txn show {id}"]);
    assert!(found.iter().all(|mention| parse_error(mention).is_none()));
    let bad = Mention { place: String::new(), words: "sdm disk detach".to_owned(), quoted: false };
    assert!(parse_error(&bad).is_some(), "a disk is missing");
    assert!(parse_error(&Mention { quoted: true, ..bad }).is_none(), "the name of a command");
}
