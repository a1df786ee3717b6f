//! Reads the members of a gzip file, which a vendor's signature may follow.

use super::reader_of;
use crate::output::Printer;
use crate::output::plural;
use flate2::bufread::GzDecoder;
use sdm_client::transfer::Reader;
use std::io;
use std::io::BufRead;
use std::io::BufReader;
use std::io::Read;

const MAGIC: [u8; 2] = [0x1f, 0x8b];

/// More bytes are probably further members, of which the first has lost its header.
const TRAILER_BYTES_MAX: u64 = 64 << 10;

/// Without a printer, nothing may follow the last member.
pub(super) fn members(name: &str, reader: BufReader<Reader>, printer: Option<Printer>) -> Reader {
    let name = name.to_owned();
    let mut member = Some(GzDecoder::new(reader));
    reader_of(move |buffer| {
        while let Some(decoder) = &mut member {
            let read = decoder.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            let next = decoder.get_mut().fill_buf()?;
            let is_member = !next.is_empty() && next.iter().zip(MAGIC).all(|(byte, magic)| *byte == magic);
            if !is_member {
                skip_trailer(&name, decoder.get_mut(), printer)?;
            }
            member = member.take().filter(|_| is_member).map(|ended| GzDecoder::new(ended.into_inner()));
        }
        Ok(0)
    })
}

fn skip_trailer(name: &str, reader: impl Read, printer: Option<Printer>) -> io::Result<()> {
    let bytes = io::copy(&mut reader.take(TRAILER_BYTES_MAX + 1), &mut io::sink())?;
    if bytes == 0 {
        return Ok(());
    }
    let Some(printer) = printer.filter(|_| bytes <= TRAILER_BYTES_MAX) else {
        return Err(io::Error::other("other data follows its end"));
    };
    let message = format!("{name} has {} after its gzip data, which are left out", plural(bytes, "trailing byte"));
    printer.warn(&message, "a vendor's signature is harmless; if the file has none, verify it with --checksum");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn member(content: &[u8]) -> Vec<u8> {
        let mut packed = Vec::new();
        flate2::read::GzEncoder::new(content, flate2::Compression::fast()).read_to_end(&mut packed).unwrap();
        packed
    }

    fn unpacked(parts: &[&[u8]], printer: Option<Printer>) -> Option<String> {
        let reader: Reader = Box::new(io::Cursor::new(parts.concat()));
        io::read_to_string(members("image", BufReader::with_capacity(7, reader), printer)).ok()
    }

    #[test]
    fn only_a_short_trailer_is_skipped() {
        let printer = Some(Printer::new(Format::Table));
        let (first, second) = (member(b"first"), member(b"second"));
        assert_eq!(unpacked(&[&first, &member(b""), &second], None).unwrap(), "firstsecond");
        assert_eq!(unpacked(&[&first, &second, b"# signature"], printer).unwrap(), "firstsecond");
        assert_eq!(unpacked(&[&first, b"# signature"], None), None);
        assert_eq!(unpacked(&[&first, &vec![b'#'; TRAILER_BYTES_MAX as usize + 1]], printer), None);
        for length in 1..second.len() {
            assert_eq!(unpacked(&[&first, &second[..length]], printer), None, "{length} bytes of a member");
        }
    }
}
