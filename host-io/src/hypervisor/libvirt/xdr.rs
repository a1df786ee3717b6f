//! The XDR encoding (RFC 4506) of the values in libvirt's protocol.

use std::io;
use uuid::Uuid;

/// A call's arguments.
#[derive(Debug, Default)]
pub(super) struct Arguments(pub Vec<u8>);

impl Arguments {
    /// Begins with a domain: its name, UUID and numeric id. libvirt looks it up by the UUID alone.
    pub(super) fn of(vm: Uuid) -> Self {
        let mut arguments = Self::default().string(&vm.to_string());
        arguments.0.extend(vm.as_bytes());
        arguments.u32(u32::MAX)
    }

    pub(super) fn u32(mut self, value: u32) -> Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    pub(super) fn u64(mut self, value: u64) -> Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    pub(super) fn string(self, value: &str) -> Self {
        let mut arguments = self.u32(u32::try_from(value.len()).unwrap_or(u32::MAX));
        arguments.0.extend(value.as_bytes());
        arguments.0.resize(arguments.0.len().next_multiple_of(4), 0);
        arguments
    }

    pub(super) fn optional_string(self, value: Option<&str>) -> Self {
        match value {
            Some(value) => self.u32(1).string(value),
            None => self.u32(0),
        }
    }
}

/// The unread part of a reply.
#[derive(Debug)]
pub(super) struct Values<'a>(pub &'a [u8]);

pub(super) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the reply is not in libvirt's protocol")
}

impl Values<'_> {
    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk::<N>().ok_or_else(malformed)?;
        self.0 = rest;
        Ok(*bytes)
    }

    pub(super) fn u32(&mut self) -> io::Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(super) fn u64(&mut self) -> io::Result<u64> {
        self.array().map(u64::from_be_bytes)
    }

    pub(super) fn string(&mut self) -> io::Result<String> {
        let length = self.u32()? as usize;
        let (padded, rest) = self.0.split_at_checked(length.next_multiple_of(4)).ok_or_else(malformed)?;
        self.0 = rest;
        Ok(String::from_utf8_lossy(&padded[..length]).into_owned())
    }

    /// Reads a domain, and returns its UUID.
    pub(super) fn domain(&mut self) -> io::Result<Uuid> {
        self.string()?;
        let id = Uuid::from_bytes(self.array()?);
        self.u32()?;
        Ok(id)
    }

    pub(super) fn list<T>(&mut self, item: impl Fn(&mut Self) -> io::Result<T>) -> io::Result<Vec<T>> {
        (0..self.u32()?).map(|_| item(self)).collect()
    }
}
