//! `sdm settings`: shows and changes the limits and timeouts that the whole cluster shares.

use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::milliseconds;
use crate::values::nearest;
use crate::values::parse_duration;
use crate::values::parse_size_or_zero;
use crate::values::warn_of_bytes;
use crate::values::warn_of_minutes;
use crate::views::List;
use crate::views::Shown;
use crate::views::TransactionText;
use crate::views::unit_of;
use clap::Args;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::Unit;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct SettingsCommand {
    #[command(subcommand)]
    verb: Option<SettingsVerb>,
}

#[derive(Subcommand, Debug)]
#[command(defer = true)]
enum SettingsVerb {
    /// List all settings with their values, defaults and meanings
    List,
    /// Show one setting
    Get {
        /// Key of the setting
        key: String,
    },
    /// Change a setting for the whole cluster, with immediate effect
    Set {
        /// Key of the setting
        key: String,
        /// New value: a number, a duration such as 90s or 7d, or a percentage such as 2.5%
        #[arg(allow_negative_numbers = true)]
        value: String,
        #[command(flatten)]
        change: Change,
    },
    /// Return a setting to its default
    Reset {
        /// Key of the setting
        key: String,
        #[command(flatten)]
        change: Change,
    },
}

#[derive(Serialize)]
struct SettingResult {
    transaction: v1::Transaction,
    setting: Option<v1::Setting>,
}

impl Report for SettingResult {
    fn text(&self) -> String {
        let txn = &self.transaction;
        txn.unfinished().unwrap_or_else(|| txn.done())
    }
}

impl SettingsCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        // An older member would only answer that it does not know the call.
        require_level(context, "settings", LEVEL_8).await?;
        match self.verb.unwrap_or(SettingsVerb::List) {
            SettingsVerb::List => context.printer.print(&list(context).await?),
            SettingsVerb::Get { key } => context.printer.print(&Shown(find(context, &key).await?)),
            SettingsVerb::Set { key, value, change } => set(context, &key, Some(&value), &change).await,
            SettingsVerb::Reset { key, change } => set(context, &key, None, &change).await,
        }
    }
}

async fn list(context: &Context) -> Result<List<v1::Setting>, Failure> {
    let list = async |link| services::settings(link).list_settings(v1::ListSettingsRequest {}).await;
    let answer = context.cluster.call(list).await?;
    Ok(List { items: answer.items, revision: answer.revision })
}

async fn find(context: &Context, text: &str) -> Result<v1::Setting, Failure> {
    let key = text.trim().to_ascii_lowercase().replace('-', "_");
    let mut settings = list(context).await?.items;
    if let Some(at) = settings.iter().position(|setting| setting.key == key) {
        return Ok(settings.swap_remove(at));
    }
    let near = nearest(&key, settings.iter().map(|setting| setting.key.as_str()));
    let guess = near.map(|key| format!("did you mean {key}? ")).unwrap_or_default();
    let refusal = Refusal::new(Class::NotFound, Reason::SettingNotFound, format!("there is no setting {text:?}"));
    Err(refusal.hint(format!("{guess}`sdm settings list` shows all keys")).into())
}

async fn set(context: &Context, key: &str, text: Option<&str>, change: &Change) -> Result<ExitCode, Failure> {
    let header = change.mutation.header()?;
    let setting = find(context, key).await?;
    let value = text.map(|text| parse_value(&setting.key, unit_of(&setting), text)).transpose()?;
    if setting.key.contains("retention") {
        warn_of_minutes(context.printer, &setting.key, text.unwrap_or_default());
    }
    if matches!(unit_of(&setting), Unit::Bytes) {
        warn_of_bytes(context.printer, &setting.key, text.unwrap_or_default());
    }
    let request = v1::ChangeSettingRequest { header: Some(header.clone()), key: setting.key, value };
    let send = async |link| services::settings(link).change_setting(request.clone()).await;
    let label = format!("change {}", request.key);
    let Some(txn) = change.submit(context, &header, &label, send).await? else { return Ok(ExitCode::Done) };
    context.printer.print(&SettingResult { transaction: txn, setting: find(context, key).await.ok() })
}

fn parse_value(key: &str, unit: Unit, text: &str) -> Result<u64, Refusal> {
    let text = text.trim();
    let (value, expected) = match unit {
        Unit::Milliseconds if text == "0" => return Ok(0),
        Unit::Milliseconds => return parse_duration(key, text).map(milliseconds),
        Unit::Bytes => return parse_size_or_zero(key, text),
        Unit::Count => (count_of(text), "a whole number, such as 20000"),
        Unit::Permille => (permille_of(text), "a percentage with at most one decimal, such as 2.5%"),
    };
    value.ok_or_else(|| {
        Refusal::new(Class::Invalid, Reason::BadSetting, format!("{key}: {text:?} is not {expected}"))
            .hint(format!("sdm settings get {key}"))
    })
}

/// Accepts thousands separators, as the manual prints them.
fn count_of(text: &str) -> Option<u64> {
    let is_grouped = text.split([',', '_']).skip(1).all(|group| group.len() == 3);
    if is_grouped { text.replace([',', '_'], "").parse().ok() } else { None }
}

/// Requires the percent sign, because 0.5 could mean a half or half a percent.
fn permille_of(text: &str) -> Option<u64> {
    let number = if text == "0" { text } else { text.strip_suffix('%')?.trim_end() };
    let (whole, tenths) = number.split_once('.').unwrap_or((number, "0"));
    if tenths.len() != 1 {
        return None;
    }
    let tenths = tenths.parse::<u64>().ok()?;
    whole.parse::<u64>().ok()?.checked_mul(10)?.checked_add(tenths)
}
