//! Decompresses clusters. The input is untrusted: any bytes yield either a cluster or an error.

use std::cell::RefCell;

use flate2::Decompress;
use flate2::FlushDecompress;
use flate2::Status;
use zstd_safe::DCtx;
use zstd_safe::DParameter;
use zstd_safe::InBuffer;
use zstd_safe::OutBuffer;
use zstd_safe::ResetDirective;

use super::Compression;

/// A frame may claim a window of 8 MiB, four times the largest cluster. The decoder allocates the window.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;

thread_local! {
    // Setting up a decoder costs as much as decoding a small cluster.
    static INFLATE: RefCell<Decompress> = RefCell::new(Decompress::new(false));
    static ZSTD: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// Decompresses one cluster, ignoring trailing bytes. Returns `false` if the input is invalid.
#[must_use]
pub fn decompress(compression: Compression, stored: &[u8], cluster: &mut [u8]) -> bool {
    stored_length(compression, stored, cluster).is_some()
}

/// Decompresses one cluster, and returns how many of the stored bytes it has. `None` if the input is invalid.
pub(super) fn stored_length(compression: Compression, stored: &[u8], cluster: &mut [u8]) -> Option<usize> {
    match compression {
        Compression::Zlib => INFLATE.with_borrow_mut(|decoder| {
            decoder.reset(false);
            let status = decoder.decompress(stored, cluster, FlushDecompress::Finish).ok()?;
            // QEMU also accepts a stream that continues past the cluster.
            let length = if status == Status::StreamEnd { decoder.total_in() as usize } else { stored.len() };
            (decoder.total_out() == cluster.len() as u64).then_some(length)
        }),
        Compression::Zstd => ZSTD.with_borrow_mut(|decoder| zstd(decoder, stored, cluster).unwrap_or(None)),
    }
}

/// Like QEMU, accepts several frames, of which the last must end with the cluster.
fn zstd(decoder: &mut DCtx<'_>, stored: &[u8], cluster: &mut [u8]) -> Result<Option<usize>, zstd_safe::ErrorCode> {
    decoder.reset(ResetDirective::SessionOnly)?;
    decoder.set_parameter(DParameter::WindowLogMax(ZSTD_WINDOW_LOG_MAX))?;
    let mut input = InBuffer::around(stored);
    let mut output = OutBuffer::around(cluster);
    loop {
        let before = (input.pos(), output.pos());
        let is_frame_complete = decoder.decompress_stream(&mut output, &mut input)? == 0;
        if output.pos() == output.capacity() {
            return Ok(is_frame_complete.then_some(input.pos()));
        }
        if (input.pos(), output.pos()) == before {
            return Ok(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ZSTD_MAGIC: u32 = 0xFD2F_B528;

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..600), zstd in any::<bool>()) {
            let mut cluster = vec![0; 4096];
            let mut stored = if zstd { ZSTD_MAGIC.to_le_bytes().to_vec() } else { Vec::new() };
            stored.extend(bytes);
            let compression = if zstd { Compression::Zstd } else { Compression::Zlib };
            let _ = decompress(compression, &stored, &mut cluster);
        }
    }

    #[test]
    fn oversized_frame_is_refused_before_allocating() {
        let mut frame = ZSTD_MAGIC.to_le_bytes().to_vec();
        frame.extend([0, 0xF8, 1, 0, 0]);
        assert!(!decompress(Compression::Zstd, &frame, &mut [0; 512]));
    }
}
