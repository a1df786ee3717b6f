//! Fuzzes a domain's metadata, its catalog and its marks. The first byte selects the file that the rest replaces in a
//! domain with one disk, which is then inspected and renamed.

use std::path::Path;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::FoundKind;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::InspectionPage;
use sdm_host_io::order::RenameDomain;
use sdm_proto::ids::ClusterId;
use sdm_proto::location::DomainRoot;
use sdm_proto::token::Token;
use sdm_storage_worker::domain::file::Checksum;
use sdm_storage_worker::domain::file::DomainMetadata;
use sdm_storage_worker::domain::file::create_domain;
use sdm_storage_worker::domain::file::inspect_domain;
use sdm_storage_worker::domain::file::rename_domain;
use serde_json::json;

use super::MOUNT;
use super::block_on;
use super::put;
use crate::fixture;
use crate::fixture::CLUSTER;
use crate::fixture::POOL;
use crate::fixture::VOLUME;

const TOKEN: &str = "1-9-0";
const NAME: &str = "renamed";

struct Sample {
    root: DomainRoot,
    directory: String,
    /// The path and valid content of each file that is fuzzed, the metadata first.
    files: [(String, String); 4],
    meta: Vec<u8>,
}

thread_local! {
    static SAMPLE: Sample = sample();
}

fn sample() -> Sample {
    let root = fixture::root(Path::new(MOUNT), 1);
    let placement = TOKEN.parse::<Token>().expect("a token").placement(ClusterId::from_uuid(CLUSTER)).to_string();
    let (domain, hash) = (root.domain, "ab".repeat(32));
    let directory = format!("{domain}/images/{placement}");
    // A file without a checksum is trusted, so its mutations reach the parser.
    let metadata = format!("BLOCK_SIZE=512\nDESCRIPTION=fast\nPOOL_UUID={POOL}\nREMOTE_PATH=/srv\nSDUUID={domain}\n");
    let catalog = json!({"version": 1, "contents": {
        "disks": [{"placement": placement, "volumes": [VOLUME]}],
        "volumes": [{"id": VOLUME, "parent": VOLUME, "format": "Raw", "virtual_size": 4096, "file_size": 4096,
            "legal": true, "blake3": hash, "digest": null}],
    }});
    let domain_mark = json!({"pool": POOL, "cluster": CLUSTER, "epoch": 1, "domain": domain, "token": TOKEN,
        "released": false, "former_pools": [CLUSTER], "catalog_blake3": hash});
    let placement_mark = json!({"pool": POOL, "cluster": CLUSTER, "epoch": 1, "domain": domain, "token": TOKEN,
        "placement": placement, "transaction": "t", "disk": VOLUME,
        "volumes": [{"volume": VOLUME, "file_bytes": 4096, "allocated_bytes": 0, "virtual_bytes": 4096, "hash": hash}]});
    let files = [
        (format!("{domain}/dom_md/metadata"), metadata),
        (format!("{domain}/dom_md/.sdm-catalog"), catalog.to_string()),
        (format!("{domain}/dom_md/.sdm"), domain_mark.to_string()),
        (format!("{directory}/.sdm"), placement_mark.to_string()),
    ];
    let meta = String::from_utf8(super::volume_meta::seeds().remove(0)).expect("text");
    let meta = meta.replace("FORMAT=COW", "FORMAT=RAW").replace("\nSEQ=", &format!("\nPUUID={VOLUME}\nSEQ=")).into();
    Sample { root, directory, files, meta }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut files: Vec<_> = (0..).zip(sample().files).map(|(number, (_, text))| (number, text)).collect();
    files.push((0, DomainMetadata::decode(&files[0].1).expect("valid metadata").encode(Checksum::Ovirt)));
    files.into_iter().map(|(number, text)| [&[number], text.as_bytes()].concat()).collect()
}

pub fn run(input: &[u8]) -> bool {
    let Some((which, bytes)) = input.split_first() else { return false };
    SAMPLE.with(|sample| block_on(use_domain(sample, usize::from(*which) % sample.files.len(), bytes)))
}

async fn use_domain(sample: &Sample, which: usize, bytes: &[u8]) -> bool {
    let (storage, Sample { root, directory, files, meta }) = (super::storage(), sample);
    create_domain(&storage, &fixture::create_domain(root.clone())).await.expect("a domain");
    let driver = storage.open_root(root.path()).await.expect("the mount");
    driver.create_directory(&EntryPath::parse(directory).expect("a path"), 0o755).await.expect("a directory");
    put(&storage, &format!("{directory}/{VOLUME}"), &[0; 4096]).await;
    put(&storage, &format!("{directory}/{VOLUME}.meta"), meta).await;
    for (number, (path, valid)) in files.iter().enumerate() {
        put(&storage, path, if number == which { bytes } else { valid.as_bytes() }).await;
    }

    let inspect = InspectDomain {
        domain: root.clone(),
        after: String::new(),
        free_too: true,
        volumes: true,
        compare_catalog: true,
        requires_mount: false,
        survey: false,
        include_changed: false,
        from_pool: None,
    };
    let Ok(page) = inspect_domain(&storage, &inspect).await else {
        assert!(matches!(which, 0 | 2), "a damaged catalog or placement must not hide the rest of the domain");
        return false;
    };
    assert_eq!(page.images.len(), 1);
    assert!(page.catalog_findings.iter().all(|finding| finding.words.chars().count() <= 200));

    let rename = RenameDomain {
        domain: root.clone(),
        description: NAME.to_owned(),
        attempt: TOKEN.to_owned(),
        ovirt_checksum: true,
    };
    if rename_domain(&storage, &rename).await.is_err() {
        return false;
    }
    let renamed = inspect_domain(&storage, &inspect).await.expect("a renamed domain still opens");
    assert_eq!(renamed, InspectionPage { description: NAME.to_owned(), ..page });
    renamed.catalog_findings.is_empty() && matches!(renamed.images[0].kind, FoundKind::Placement { .. })
}
