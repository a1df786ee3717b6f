//! Compares an image on the storage with the output of `sdm disk show`.

use super::FoundImage;
use crate::text_of;
use serde_json::Value;

/// Checks that the oVirt metadata matches the catalog.
#[track_caller]
pub fn check_image(name: &str, disk: &Value, image: &FoundImage) {
    let volumes = disk["volumes"].as_array().expect("a disk has volumes");
    let chain: Vec<&str> = volumes.iter().map(|volume| text_of(volume, "id")).collect();
    let found: Vec<&str> = image.chain.iter().map(|volume| volume.name.as_str()).collect();
    assert_eq!(found, chain, "chain of {name} on the storage, and in the catalog");
    for (volume, found) in volumes.iter().zip(&image.chain) {
        let choose = |condition: bool, yes: &'static str, no: &'static str| if condition { yes } else { no };
        let expected = [
            ("CAP", volume["virtual_size"].to_string()),
            ("FORMAT", choose(volume["format"] == "qcow2", "COW", "RAW").to_owned()),
            ("LEGALITY", choose(volume["legal"] == true, "LEGAL", "ILLEGAL").to_owned()),
            ("TYPE", choose(volume["preallocated"] == true, "PREALLOCATED", "SPARSE").to_owned()),
            ("VOLTYPE", text_of(volume, "role").to_ascii_uppercase()),
        ];
        for (key, value) in expected {
            assert_eq!(found.keys[key], value, "{key} of {} of {name}: {:?}", found.name, found.keys);
        }
    }
    let leaf = image.chain.last().expect("a chain is never empty");
    let alias: Value = serde_json::from_str(&leaf.keys["DESCRIPTION"])
        .unwrap_or_else(|error| panic!("DESCRIPTION of {name}: {error}: {:?}", leaf.keys));
    assert_eq!(alias["DiskAlias"], name, "oVirt's name of {name}");
}
