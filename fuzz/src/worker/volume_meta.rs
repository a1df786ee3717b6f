//! Fuzzes a volume's `.meta` file: what sdm reads, it can write again within vdsm's limits.

use sdm_storage_worker::domain::file::VolumeMetadata;

pub fn seeds() -> Vec<Vec<u8>> {
    let id = "5b1c7e0a-93d4-4f6e-8a21-0c9d3e7f4b65";
    let file = |description: &str, [format, legality, allocation, role]: [&str; 4]| {
        format!(
            "CAP=1073741824\nCTIME=1440935038\nDESCRIPTION={description}\nDISKTYPE=DATA\nDOMAIN={id}\nFORMAT={format}\n\
             GEN=999\nIMAGE={id}\nLEGALITY={legality}\nPUUID={id}\nSEQ=2\nTYPE={allocation}\nVOLTYPE={role}\nEOF\n"
        )
    };
    let json = r#"{"DiskAlias":"w\u00e9b \"1\"","DiskDescription":"\ud83d\ude00\né","More":[1.5,null]}"#;
    vec![
        file(json, ["COW", "LEGAL", "SPARSE", "LEAF"]).into(),
        file("plain text", ["RAW", "ILLEGAL", "PREALLOCATED", "SHARED"]).into(),
        file("", ["COW", "LEGAL", "SPARSE", "INTERNAL"]).into(),
    ]
}

pub fn run(input: &[u8]) -> bool {
    let Ok(mut read) = VolumeMetadata::decode(&String::from_utf8_lossy(input)) else { return false };
    read.count_operation();
    let text = read.encode();
    let lines = 14 + 2 * usize::from(read.states_sectors) + read.other_keys.len();
    assert!(text.len() <= 512 && text.is_ascii() && text.lines().count() == lines, "{text}");
    let again = VolumeMetadata::decode(&text).expect("what was written is read");
    // Only the name and the description may be cut.
    assert!(read.disk_name.starts_with(&again.disk_name) && read.disk_description.starts_with(&again.disk_description));
    (read.disk_name, read.disk_description) = (again.disk_name.clone(), again.disk_description.clone());
    assert_eq!(read, again);
    true
}
