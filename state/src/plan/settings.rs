//! Validates a change of a cluster setting. It takes no locks, because it commits in its first entry.

use super::Plan;
use super::plan;
use crate::state::State;
use crate::tables::cluster::setting_keys::Setting;
use crate::tables::cluster::settings::Settings;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::Unit;

pub(super) fn plan_setting(state: &State, key: &str, value: u64) -> Result<Plan, Refusal> {
    let setting = Setting::named(key)?;
    let text = |value| setting.unit.text(value);
    let Some(allowed) = &setting.allowed else {
        let message = format!("setting {key} is read-only, because a change is not safe in a running cluster");
        return Err(Refusal::new(Class::Invalid, Reason::BadSetting, message).hint("sdm settings list"));
    };
    if !allowed.contains(&value) {
        let least = text(*allowed.start());
        let most = text(*allowed.end());
        let message = format!("{key} must be between {least} and {most}, not {}", text(value));
        return Err(Refusal::new(Class::Invalid, Reason::BadSetting, message).hint(format!("sdm settings get {key}")));
    }
    let mut changed = state.meta.settings.clone();
    (setting.set)(&mut changed, value);
    // Settings that already conflict must stay changeable.
    if check_retry_delays(&state.meta.settings).is_ok() {
        check_retry_delays(&changed)?;
    }
    let summary = format!("change setting {key} from {} to {}", text((setting.get)(&state.meta.settings)), text(value));
    Ok(plan(Vec::new(), summary, &["cluster".to_owned()]))
}

/// Work has no worker during a retry delay, so a delay as long as `no_worker_timeout` would abort its transaction.
fn check_retry_delays(settings: &Settings) -> Result<(), Refusal> {
    let first = settings.retry_first_ms;
    let most = settings.retry_max_ms;
    let timeout = settings.unassigned_max_ms;
    let text = |value| Unit::Milliseconds.text(value);
    let message = if first > most {
        format!("retry_delay_first ({}) must not exceed retry_delay_max ({})", text(first), text(most))
    } else if most >= timeout {
        format!("retry_delay_max ({}) must be shorter than no_worker_timeout ({})", text(most), text(timeout))
    } else {
        return Ok(());
    };
    Err(Refusal::new(Class::Precondition, Reason::SettingsConflict, message).hint("change the other setting first"))
}
