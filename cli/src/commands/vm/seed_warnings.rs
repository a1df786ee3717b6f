//! Finds what is probably a mistake in a seed, above all user data that overrides an option. cloud-init's parser accepts
//! more than YAML's standard, so nothing is refused.

use saphyr_parser::Event;
use saphyr_parser::Parser;
use saphyr_parser::ScanError;
use sdm_proto::vm::NAME_PLACEHOLDER;
use sdm_proto::vm::Seed;

/// A scalar with the keys of the mappings around it. An empty list or mapping has an empty value.
struct Entry {
    keys: Vec<String>,
    value: String,
}

enum Collection {
    Sequence,
    /// With the key whose value comes next.
    Mapping(Option<String>),
}

pub(super) fn find(seed: &Seed, vms: usize) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut read = |option: &str, text: &str| {
        entries(text).unwrap_or_else(|error| {
            warnings.push(format!("{option}: cloud-init may ignore the file, which is not valid YAML: {error}"));
            Vec::new()
        })
    };
    let text = str::from_utf8(&seed.user_data).unwrap_or_default();
    let is_template = text.starts_with("## template:");
    let config = if text.starts_with("#cloud-config") {
        read("--user-data", text)
    } else if is_template {
        // A template need not be valid before it is rendered.
        entries(text).unwrap_or_default()
    } else {
        Vec::new()
    };
    let network = read("--network-config", &seed.network_config);
    warnings.extend(unused_keys(seed, &config));
    if !is_template {
        warnings.extend(overridden_hostname(seed, &config, vms));
    }
    if values(&config, "network").next().is_some() {
        warnings.push("--user-data: cloud-init ignores `network` there; pass it with --network-config".to_owned());
    }
    if vms > 1 && network.iter().any(is_static_address) {
        warnings.push("--network-config: all clones get the same addresses".to_owned());
    }
    warnings
}

fn unused_keys(seed: &Seed, config: &[Entry]) -> Option<String> {
    if seed.ssh_keys.is_empty() {
        return None;
    }
    if values(config, "allow_public_ssh_keys").any(|entry| !is_true(&entry.value)) {
        return Some(
            "--ssh-key: the keys reach no user, because the user data turns off `allow_public_ssh_keys`".to_owned(),
        );
    }
    let is_default = |entry: &Entry| match &entry.keys[1..] {
        [] => entry.value.split(',').any(|name| name.trim() == "default"),
        [key] => key == "default" || (key == "name" && entry.value == "default"),
        _ => false,
    };
    let has_users = values(config, "users").next().is_some();
    let has_default = values(config, "users").any(is_default) || values(config, "user").next().is_some();
    (has_users && !has_default).then(|| {
        "--ssh-key: the keys reach no user, because `users` in the user data lacks `default`; add that entry, or give a \
         user `ssh_authorized_keys`"
            .to_owned()
    })
}

fn overridden_hostname(seed: &Seed, config: &[Entry], vms: usize) -> Option<String> {
    let sets_name = |key: &&str| values(config, key).any(|entry| *key != "preserve_hostname" || is_true(&entry.value));
    let key = ["preserve_hostname", "hostname", "fqdn"].into_iter().find(sets_name)?;
    if vms > 1 {
        return Some(format!("--user-data: its `{key}` gives all clones the same host name"));
    }
    (seed.hostname != NAME_PLACEHOLDER).then(|| format!("--hostname: `{key}` in the user data overrides it"))
}

fn is_static_address(entry: &Entry) -> bool {
    let has_key = |names: &[&str]| entry.keys.iter().any(|key| names.contains(&key.as_str()));
    // Version 1 names a DNS server in an item of `config`, and an interface's address in its `subnets`.
    let is_of_version_1 = has_key(&["subnets"]) && entry.keys.last().is_some_and(|key| key == "address");
    is_of_version_1 || (has_key(&["addresses"]) && !has_key(&["nameservers"]))
}

/// YAML 1.1, which cloud-init reads, has several words for it.
fn is_true(value: &str) -> bool {
    ["true", "yes", "on", "1"].contains(&value.to_lowercase().as_str())
}

fn values<'e>(entries: &'e [Entry], key: &'e str) -> impl Iterator<Item = &'e Entry> {
    entries.iter().filter(move |entry| entry.keys.first().is_some_and(|first| first == key))
}

fn entries(text: &str) -> Result<Vec<Entry>, ScanError> {
    let mut open = Vec::new();
    let mut entries = Vec::new();
    let mut is_empty = false;
    for event in Parser::new_from_str(text) {
        let (event, _) = event?;
        let was_empty =
            std::mem::replace(&mut is_empty, matches!(event, Event::SequenceStart(..) | Event::MappingStart(..)));
        let value = match event {
            Event::SequenceStart(..) => {
                open.push(Collection::Sequence);
                continue;
            }
            Event::MappingStart(..) => {
                open.push(Collection::Mapping(None));
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => {
                open.pop();
                was_empty.then(String::new)
            }
            Event::Scalar(value, ..) => Some(value.into_owned()),
            Event::Alias(_) => Some(String::new()),
            _ => continue,
        };
        if let Some(Collection::Mapping(key @ None)) = open.last_mut() {
            *key = Some(value.unwrap_or_default());
            continue;
        }
        entries.extend(value.map(|value| Entry { keys: keys_of(&open), value }));
        if let Some(Collection::Mapping(key)) = open.last_mut() {
            *key = None;
        }
    }
    Ok(entries)
}

fn keys_of(open: &[Collection]) -> Vec<String> {
    let key = |collection: &Collection| match collection {
        Collection::Sequence => None,
        Collection::Mapping(key) => key.clone(),
    };
    open.iter().filter_map(key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(user_data: &str, network_config: &str, hostname: &str, vms: usize) -> String {
        let seed = Seed {
            hostname: hostname.to_owned(),
            ssh_keys: vec!["key".to_owned()],
            user_data: format!("#cloud-config\n{user_data}").into(),
            network_config: network_config.to_owned(),
        };
        find(&seed, vms).concat()
    }

    #[test]
    fn user_data_is_compared_with_each_option() {
        for (user_data, expected) in [
            ("users: [{name: deploy, groups: [default]}]", "lacks `default`"),
            ("users: []", "lacks `default`"),
            ("allow_public_ssh_keys: no", "reach no user"),
            ("packages: [a]\nfqdn: a.example", "`fqdn` in the user data overrides"),
            ("preserve_hostname: true", "overrides"),
            ("network: {version: 2}", "--network-config"),
        ] {
            assert!(warnings(user_data, "", "shop", 1).contains(expected), "{user_data}");
        }
        for harmless in [
            "users:\n- name: deploy\n- default",
            "users: a, default",
            "user: a\nusers: [b]",
            "preserve_hostname: false",
            "write_files: [{hostname: a, users: b}]",
        ] {
            assert_eq!(warnings(harmless, "", "shop", 1), "", "{harmless}");
        }
        assert_eq!(warnings("hostname: a", "", "{name}", 1), "");
        assert!(warnings("hostname: a", "", "{name}", 2).contains("same host name"));
    }

    #[test]
    fn only_static_addresses_are_shared_by_clones() {
        for (config, is_shared) in [
            ("ethernets: {a: {dhcp4: true, match: {macaddress: b}, nameservers: {addresses: [192.0.2.1]}}}", false),
            ("config: [{type: nameserver, address: [192.0.2.1]}, {subnets: [{type: dhcp}]}]", false),
            ("ethernets: {a: {addresses: [192.0.2.2/24]}}", true),
            ("config: [{subnets: [{type: static, address: 192.0.2.2}]}]", true),
        ] {
            assert_eq!(warnings("", config, "{name}", 2).contains("same addresses"), is_shared, "{config}");
        }
    }
}
