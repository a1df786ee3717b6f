//! `SettingsService`: lists and changes the cluster's settings.

use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::cluster::setting_keys::SETTINGS;
use sdm_state::tables::cluster::setting_keys::Setting;
use sdm_state::tables::txn::Spec;

pub(crate) async fn change_setting(core: &Core, request: v1::ChangeSettingRequest) -> Result<MutationResult, Refusal> {
    let v1::ChangeSettingRequest { header, key, value } = request;
    let hash = RequestHash::of("setting-change").text("key", &key);
    let hash = match value {
        Some(value) => hash.number("value", value),
        None => hash,
    };
    let resolve = |_: &State| {
        // The entry carries the default, because another build may have a different one.
        let default = Setting::named(&key)?.default_value();
        Ok(Spec::ChangeSetting { key: key.clone(), value: value.unwrap_or(default) })
    };
    Mutation::parse(header, hash)?.begin(core, resolve).await
}

pub(crate) fn list(state: &State) -> v1::ListSettingsResponse {
    let row = |setting: &Setting| {
        let value = (setting.get)(&state.meta.settings);
        let (min, max) = setting.allowed.clone().unwrap_or(value..=value).into_inner();
        v1::Setting {
            key: setting.key.to_owned(),
            unit: setting.unit.as_str().to_owned(),
            value,
            default_value: setting.default_value(),
            read_only: setting.allowed.is_none(),
            min,
            max,
            meaning: setting.meaning.to_owned(),
        }
    };
    v1::ListSettingsResponse { items: SETTINGS.iter().map(row).collect(), revision: state.applied_index() }
}

pub(crate) async fn list_settings(
    core: &Core,
    _: v1::ListSettingsRequest,
) -> Result<v1::ListSettingsResponse, Refusal> {
    Call::begin(core).read().await.map(|view| list(&view.state))
}
