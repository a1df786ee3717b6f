//! `sdm config`: checks and shows this host's configuration, without contacting the cluster.

use super::serve::configured_sections;
use super::serve::host::Host;
use super::serve::host::add_defaults;
use super::serve::is_unconfigured;
use sdm_cli::commands::server::args::ConfigCommand;
use sdm_cli::commands::server::standalone::Standalone;
use sdm_cli::configuration::Configuration;
use sdm_cli::configuration::KEYS;
use sdm_cli::configuration::Key;
use sdm_cli::configuration::Origin;
use sdm_cli::configuration::Section;
use sdm_cli::configuration::Value;
use sdm_cli::configuration::places;
use sdm_cli::options::GlobalOptions;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::output::Printer;
use sdm_cli::output::Report;
use sdm_cli::output::Table;
use sdm_cli::shutdown::Shutdown;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls::date_text;
use serde::Serialize;
use std::path::PathBuf;

#[derive(Serialize)]
struct Checked {
    file: Option<PathBuf>,
    /// What `sdm serve` would run.
    sections: Vec<&'static str>,
}

impl Report for Checked {
    fn text(&self) -> String {
        let what = self.file.as_ref().map_or("the configuration".to_owned(), |file| file.display().to_string());
        match self.sections.as_slice() {
            [] => format!("{what} is valid; it configures only commands\n"),
            sections => format!("{what} is valid; it configures a {}\n", sections.join(" and a ")),
        }
    }
}

#[derive(Serialize)]
struct Listing {
    file: Option<PathBuf>,
    items: Vec<Item>,
}

#[derive(Serialize)]
struct Item {
    key: &'static str,
    value: Option<String>,
    origin: String,
}

impl Report for Listing {
    fn text(&self) -> String {
        let mut table = Table::new(&["KEY", "VALUE", "ORIGIN"]);
        for item in &self.items {
            table.row([item.key, item.value.as_deref().unwrap_or("-"), &item.origin]);
        }
        table.render()
    }
}

pub async fn run(command: ConfigCommand, global: &GlobalOptions) -> Result<ExitCode, Failure> {
    let printer = Printer::new(global.output);
    let configuration = global.configuration.clone();
    match command {
        ConfigCommand::Check(overrides) => printer.print(&check(global, configuration.with(&overrides)?).await?),
        ConfigCommand::Show(overrides) => printer.print(&show(configuration.with(&overrides)?)?),
    }
}

async fn check(global: &GlobalOptions, configuration: Configuration) -> Result<Checked, Failure> {
    if is_unconfigured(&configuration) {
        let place = places::default_file().map(|file| format!(" at {}", file.display())).unwrap_or_default();
        let message = format!("there is no configuration file{place}");
        let hint = "name one with --config FILE, or create one with `sdm init` or `sdm join`";
        return Err(Refusal::new(Class::NotFound, Reason::BadConfiguration, message).hint(hint).into());
    }
    if let Some(file) = configuration.file.as_ref()
        && configuration.is_file_empty()
    {
        let message = format!("{} has no keys", file.display());
        return Err(Refusal::new(Class::Invalid, Reason::BadConfiguration, message)
            .hint("restore or remove it")
            .into());
    }
    global.timeout()?;
    let context = global.context(Shutdown::never())?;
    if let Some(identity) = context.cluster.tls().filter(|identity| identity.certificate().remaining().is_zero()) {
        let dir = identity.dir().display();
        let date = date_text(identity.certificate().not_after);
        let message =
            format!("the certificate in {dir} expired at {date}, so this host cannot run commands or start VMs");
        Printer::new(global.output).warn(&message, "sdm cert renew --all");
    }
    global.warn_of_secret(&Printer::new(global.output));
    let file = configuration.file.clone();
    let sections = configured_sections(&configuration);
    for (warning, hint) in Host::check(configuration, &sections).await?.warnings() {
        Printer::new(global.output).warn(&warning, hint);
    }
    Ok(Checked { file, sections: sections.into_iter().map(Section::name).collect() })
}

fn show(mut configuration: Configuration) -> Result<Listing, Failure> {
    if is_unconfigured(&configuration) {
        Standalone::configure(&mut configuration)?;
    }
    add_defaults(&mut configuration);
    let item = |key: &'static Key| {
        let default =
            Value { key, texts: key.default_text().into_iter().map(Into::into).collect(), origin: Origin::Default };
        let value = configuration.get(&key.name).unwrap_or(&default);
        let text = Some(value.text()).filter(|text| !text.is_empty());
        Item { key: &key.name, value: text, origin: value.origin.to_string() }
    };
    let items = KEYS.iter().filter(|key| key.name != "member.bootstrap").map(item).collect();
    Ok(Listing { file: configuration.file.clone(), items })
}
