//! Stock LVM accepts the texts that sdm writes, and a text that it refuses or that is overwritten costs no disk.

use super::write_blocks;
use crate::adoption::Fixture;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_test_cluster::ovirt_domain::alias;
use sdm_test_cluster::ovirt_domain::name_of;
use sdm_test_cluster::text_of;
use sdm_test_cluster::volume_group::EXTENT;
use sdm_test_cluster::volume_group::GIB;
use sdm_test_cluster::volume_group::Lun;
use sdm_test_cluster::volume_group::MIB;
use sdm_test_cluster::volume_group::VolumeGroup;
use sdm_test_processes::run;
use sdm_test_processes::text;

/// The limits of a domain.
const LUNS_MAX: usize = 32;
const RANGES_MAX: u64 = 2_048;

/// On each LUN, the test's volumes begin at this extent, after oVirt's own.
const FIRST_EXTENT: u64 = 40;

/// Adds a raw volume of single extents on random LUNs. `next` has the first extent of each LUN that the volume may take.
fn add_scattered(group: &mut VolumeGroup, number: u32, segments: u64, next: &mut [u64], random: &mut StdRng) {
    let mut places: Vec<String> = group.paths().into_iter().map(str::to_owned).collect();
    for _ in 0..segments {
        let lun = random.random_range(0..next.len());
        places[lun] += &format!(":{}", next[lun]);
        next[lun] += 2;
    }
    places.retain(|place| place.contains(':'));
    group.files.size = segments * EXTENT;
    let file = group.files.raw(10 * number, &alias(&format!("disk{number}")));
    let tags = VolumeGroup::tags_of(&file, number.into()).join(" --addtag ");
    let (name, places) = (name_of(&file), places.join(" "));
    group.lvm(&format!("lvcreate -an -Zn -l {segments} --addtag {tags} -n {name} {} {places}", group.name));
    group.store(&[&file]);
}

#[test]
fn lvm_accepts_any_number_of_segments_and_luns() {
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let mut random = StdRng::seed_from_u64(55);
    for (number, luns, most) in [(1, 1, 100), (2, random.random_range(10..20), 1_000), (3, LUNS_MAX, RANGES_MAX)] {
        let counts = [9, 10, random.random_range(11..100), most];
        // The sizes leave room for an uneven spread.
        let bytes = (FIRST_EXTENT + 4 * counts.iter().sum::<u64>() / luns as u64) * EXTENT + 4 * GIB;
        let mut group = fixture.volume_group(1_000 * number, &format!("d{number}"), &vec![bytes; luns]);
        let mut next = vec![FIRST_EXTENT; luns];
        for (disk, segments) in (4 * number..).zip(counts) {
            add_scattered(&mut group, disk, segments, &mut next, &mut random);
        }
        let segments_of = |group: &VolumeGroup| -> Vec<_> {
            group.volumes().into_iter().map(|(name, volume)| (name, volume.segments)).collect()
        };
        let before = segments_of(&group);
        assert!(before.iter().any(|(_, segments)| segments.len() as u64 == most));

        fixture.attach_group(&group);
        group.lvm(&format!("vgs --foreign {}", group.name));
        fixture.detach(&format!("d{number}"));
        group.lvm(&format!("vgck {}", group.name));
        assert_eq!(segments_of(&group), before, "{luns} LUNs");
    }
}

/// Adds tags to the group until its metadata area is full.
fn fill_metadata(group: &VolumeGroup) {
    let backup = group.files.root.join("backup");
    group.lvm(&format!("vgcfgbackup --foreign -f {} {}", text(&backup), group.name));
    let saved = std::fs::read_to_string(&backup).expect("the backup");
    // Finds the largest padding that LVM stores, in steps of 100 bytes. LVM is slow with many short tags.
    let mut count: usize = 0;
    for step in (0..14).rev().map(|bit| 1 << bit) {
        let padding = vec![b'x'; (count + step) * 100];
        let tags = padding.chunks(1_000).enumerate().map(|(index, tag)| format!("\"{index:x<0$}\", ", tag.len()));
        let padded = saved.replacen("tags = [", &format!("tags = [{}", tags.collect::<String>()), 1);
        std::fs::write(&backup, padded).expect("written");
        if group.try_lvm(&format!("vgcfgrestore -f {} {}", text(&backup), group.name)).is_ok() {
            count += step;
        }
    }
    assert!((1..(1 << 14) - 1).contains(&count), "{count} steps");
}

#[test]
fn text_that_lvm_refuses_leaves_the_domain_attached() {
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let lun = Lun::new(&fixture.cluster.path("lun"), 3 * GIB);
    fixture.done(&format!("domain create san --device {} --extent-size 1MiB --volumes 16", lun.path()));
    let name = text_of(&fixture.done("domain show san"), "id").to_owned();
    let group = VolumeGroup::on(fixture.cluster.scratch().path(), &name, vec![lun]);
    fixture.cluster.await_reach("san", &["host-1"]);
    fixture.done("disk create web --size 1MiB");
    fill_metadata(&group);

    let added = Lun::new(&fixture.cluster.path("added"), 64 * MIB);
    fixture.refused(&format!("domain extend san --device {}", added.path())).says(
        5,
        "LVM_REFUSED",
        &["exceeds maximum metadata size"],
    );
    fixture.done("domain maintenance san");
    fixture.refused("domain detach san --yes").says(5, "LVM_REFUSED", &["exceeds maximum metadata size"]);
    fixture.done("domain activate san");
    fixture.done("snapshot create web later");
    fixture.done("domain check san --hash");
}

#[test]
fn group_of_ovirt_is_repaired_after_its_luns_lost_their_first_sectors() {
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let group = fixture.volume_group(1, "data", &[6 * GIB, GIB]);
    let web = group.files.qcow2(10, &alias("web"), "compat=1.1");
    write_blocks(&web, 1);
    group.add(&web, &[(1, 2)]);
    group.store(&[&web]);
    fixture.attach_group(&group);
    for lun in &group.luns {
        run("dd", &["if=/dev/zero", &format!("of={}", lun.path()), "bs=1M", "count=1", "oflag=direct"]);
    }
    fixture.assert_holds("web", &web);
    fixture.done("domain repair data");
    fixture.done("domain check data");
    fixture.detach("data");
    super::assert_same_data(&web, &super::read_detached(&group)[name_of(&web)]);
}
