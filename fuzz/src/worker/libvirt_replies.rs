//! Fuzzes libvirt's replies and events. The first byte selects the client's call. Each message has a kind and a body.

use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::Libvirt;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use uuid::Uuid;

use super::scripted_socket;
use super::scripted_socket::SEPARATOR;

// The kinds of messages. Any other message is sent without a header, and ends the connection.
const REPLY: u8 = 0;
const ERROR: u8 = 1;
const THRESHOLD: u8 = 2;

// The client's calls. Any greater number also watches the disks.
const STATE: u8 = 0;
const ACTIVE_VMS: u8 = 1;
const PAUSE: u8 = 2;
const BLOCK_JOB: u8 = 3;
const CAPACITY: u8 = 4;
const DESCRIBE: u8 = 5;
const WATCH_DISKS: u8 = 6;

const HEADER_BYTES: usize = 28;
const SHUT_OFF: u32 = 5;
const NO_DOMAIN: u32 = 42;

fn message(kind: u8, words: &[u32]) -> Vec<u8> {
    [kind].into_iter().chain(words.iter().flat_map(|word| word.to_be_bytes())).collect()
}

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes(), text.as_bytes(), &[0; 3][..text.len().wrapping_neg() % 4]].concat()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let reply = |words: &[u32]| message(REPLY, words);
    let xml = String::from_utf8(super::vm_xml::seeds().remove(1)).expect("text").replace("<domain ", "<domain id='1' ");
    let path = xml.split(['\'', '"']).find(|value| value.starts_with("/run/sdm/")).expect("a stable path");
    let event = [message(THRESHOLD, &[0, 0, 1, 2, 3, 4, 1, 0, 1]), string(path), vec![1; 16]].concat();
    let scripts = [
        (STATE, vec![reply(&[1, 1])]),
        (STATE, vec![message(ERROR, &[38, 18, 1, 0, 2, 0, 0, 0, 0, 2])]),
        (ACTIVE_VMS, vec![reply(&[1, 0, 1, 2, 3, 4, 1, 1])]),
        (PAUSE, vec![reply(&[3, 5]), reply(&[1, 0, 2])]),
        (BLOCK_JOB, vec![reply(&[1, 2, 0, 0, 0, 1, 0, 2])]),
        (CAPACITY, vec![reply(&[0, 1, 0, 2, 0, 3])]),
        (DESCRIBE, vec![[reply(&[]), string(&xml)].concat()]),
        (WATCH_DISKS, vec![reply(&[0]), reply(&[1]), event]),
    ];
    let greeting = [reply(&[1, 0]), reply(&[]), reply(&[0, 9_000_000])];
    scripts.map(|(call, script)| [vec![call], [&greeting[..], &script].concat().join(&SEPARATOR)].concat()).into()
}

pub fn run(input: &[u8]) -> bool {
    let Some((call, script)) = input.split_first() else { return false };
    let mut messages = script.split(|byte| *byte == SEPARATOR);
    let has_word = |word: u32| script.windows(4).any(|bytes| bytes == word.to_be_bytes());
    let client = async |socket| {
        let libvirt = Libvirt::new(Some(socket));
        let vm = Uuid::nil();
        let device = "vda".to_owned();
        match *call {
            STATE => {
                let state = libvirt.state(vm).await;
                // The worker releases the disks of a VM that does not run.
                assert!(state != Err(HypervisorError::NotRunning) || has_word(SHUT_OFF) || has_word(NO_DOMAIN));
                !matches!(state, Err(HypervisorError::Unavailable { .. }))
            }
            ACTIVE_VMS => libvirt.active_vms().await.is_ok(),
            PAUSE => libvirt.pause(vm).await.is_ok(),
            BLOCK_JOB => libvirt.block_job(vm, device).await.is_ok(),
            CAPACITY => libvirt.capacity(vm, device).await.is_ok(),
            DESCRIBE => libvirt.describe(vm).await.is_ok(),
            _ => {
                let (sender, events) = tokio::sync::mpsc::channel(input.len());
                _ = libvirt.watch_disks(sender).await;
                !events.is_empty()
            }
        }
    };
    scripted_socket::run(async |stream| serve(stream, &mut messages).await, client)
}

async fn serve(mut stream: UnixStream, messages: &mut impl Iterator<Item = &[u8]>) -> Option<()> {
    const REGISTER_EVENTS: u32 = 316;
    let mut header = [0; HEADER_BYTES / 4];
    let mut subscriptions = 0;
    loop {
        let (&kind, body) = messages.next()?.split_first()?;
        // After its two subscriptions, the client sends nothing more.
        if subscriptions < 2 {
            for word in &mut header {
                *word = stream.read_u32().await.ok()?;
            }
            stream.read_exact(&mut vec![0; header[0] as usize - HEADER_BYTES]).await.ok()?;
            if header[3] == REGISTER_EVENTS {
                subscriptions += 1;
            }
        }
        let [_, program, version, procedure, _, serial, _] = header;
        let fields = match kind {
            REPLY | ERROR => [procedure, 1, serial, kind.into()],
            THRESHOLD => [385, 2, 0, 0],
            _ => return stream.write_all(body).await.ok(),
        };
        let words = [(HEADER_BYTES + body.len()) as u32, program, version].into_iter().chain(fields);
        stream.write_all(&[&words.flat_map(u32::to_be_bytes).collect::<Vec<_>>(), body].concat()).await.ok()?;
    }
}
