//! Turns gossip messages into datagrams that only owners of the cluster's key can make.
//!
//! ```text
//! protocol u8 | message u64 | part u8 | parts u8 | bytes ... | first 16 bytes of HMAC-SHA256 over all before
//! ```
//!
//! A message is compressed with zstd and cut into parts of [`PART_BYTES`], so that no datagram becomes IP
//! fragments, which many cloud networks drop. A replayed packet changes no member at an agent that has
//! received the original, because its revisions are not newer. An agent that has just started may believe
//! old news that somebody has recorded and replays.
//!
//! # Invariants
//!
//! - Of a packet without a valid tag, only the length is looked at.
//! - Even a sender with the key cannot take more memory than [`UNFINISHED_MAX`] messages of
//!   [`MESSAGE_BYTES_MAX`].

use std::collections::VecDeque;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// Bytes of a message in one datagram. With all headers the datagram fits the 1,280 bytes that every IPv6
/// link carries.
const PART_BYTES: usize = 1_180;

/// The longest message, compressed or not. It has room for each agent's name and some 40 bytes more.
const MESSAGE_BYTES_MAX: usize = 255 * PART_BYTES;

/// Incomplete messages that are kept. Datagrams can get lost, so the oldest message is dropped to make room.
const UNFINISHED_MAX: usize = 64;

/// The first byte of a datagram.
const PROTOCOL: u8 = 2;

const HEAD_BYTES: usize = 11;
const TAG_BYTES: usize = 16;

/// The longest datagram.
pub(super) const PACKET_BYTES_MAX: usize = HEAD_BYTES + PART_BYTES + TAG_BYTES;

/// The secret that all agents of a cluster share.
#[derive(Clone)]
pub struct Key(Hmac<Sha256>);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(..)")
    }
}

impl Key {
    /// Any bytes will do; 32 random ones are best.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        // Derive a key for gossip alone, in case the cluster's key gets other uses.
        let mut derive = hmac(bytes);
        derive.update(b"tierkeep gossip 1");
        Self(hmac(&derive.finalize().into_bytes()))
    }

    /// A number that stands for `name`. It is no tag of a datagram, because no protocol has the number 0.
    pub(crate) fn pseudonym(&self, name: &str) -> u64 {
        let tag = self.0.clone().chain_update([0]).chain_update(name).finalize().into_bytes();
        tag.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Appends the tag.
    pub(crate) fn signed(&self, mut datagram: Vec<u8>) -> Vec<u8> {
        let tag = self.tag(&datagram).finalize().into_bytes();
        datagram.extend(&tag[..TAG_BYTES]);
        datagram
    }

    fn tag(&self, bytes: &[u8]) -> Hmac<Sha256> {
        let mut tag = self.0.clone();
        tag.update(bytes);
        tag
    }
}

fn hmac(key: &[u8]) -> Hmac<Sha256> {
    match Hmac::new_from_slice(key) {
        Ok(hmac) => hmac,
        Err(_) => panic!("HMAC takes keys of any length"),
    }
}

/// The datagrams of one message; `None` if it is too long.
pub(super) fn pack(key: &Key, message: u64, bytes: &[u8]) -> Option<Vec<Vec<u8>>> {
    let packed = zstd::bulk::compress(bytes, 1).ok()?;
    if bytes.len() > MESSAGE_BYTES_MAX || packed.len() > MESSAGE_BYTES_MAX {
        return None;
    }
    let parts = u8::try_from(packed.chunks(PART_BYTES).len()).ok()?;
    let datagram = |(part, piece): (u8, &[u8])| {
        let mut datagram = Vec::with_capacity(HEAD_BYTES + piece.len() + TAG_BYTES);
        datagram.push(PROTOCOL);
        datagram.extend(message.to_le_bytes());
        datagram.extend([part, parts]);
        datagram.extend(piece);
        key.signed(datagram)
    };
    Some((0..).zip(packed.chunks(PART_BYTES)).map(datagram).collect())
}

/// A message that lacks some parts.
struct Unfinished<From> {
    from: From,
    message: u64,
    parts: Vec<Option<Vec<u8>>>,
}

/// Joins datagrams to messages.
pub(crate) struct Unpacking<From> {
    key: Key,
    /// The oldest first.
    unfinished: VecDeque<Unfinished<From>>,
}

impl<From: PartialEq> Unpacking<From> {
    pub(crate) fn new(key: Key) -> Self {
        Self { key, unfinished: VecDeque::new() }
    }

    /// Takes a datagram. Returns the message if no part of it is missing any more.
    ///
    /// # Errors
    /// The datagram is not from this cluster, or is damaged. The text says why.
    pub(crate) fn take(
        &mut self,
        from: From,
        datagram: &[u8],
    ) -> Result<Option<Vec<u8>>, &'static str> {
        let body = datagram.len().checked_sub(TAG_BYTES).filter(|n| *n > HEAD_BYTES);
        let (signed, tag) = datagram.split_at(body.ok_or("it is too short")?);
        // This comparison takes constant time.
        if self.key.tag(signed).verify_truncated_left(tag).is_err() {
            return Err("it was not signed with this cluster's key");
        }
        let (head, piece) = signed.split_at(HEAD_BYTES);
        let (&[protocol, ref message @ .., part, parts], true) = (head, piece.len() <= PART_BYTES)
        else {
            return Err("it is too long");
        };
        if protocol != PROTOCOL {
            return Ok(None); // The key is right, and users read a refusal as a sign of a wrong key.
        }
        let message = u64::from_le_bytes(message.try_into().unwrap_or_default());
        if part >= parts {
            return Err("its fragment number is out of range");
        }
        let known = self.unfinished.iter().position(|u| (&u.from, u.message) == (&from, message));
        let at = known.unwrap_or_else(|| {
            if self.unfinished.len() >= UNFINISHED_MAX {
                self.unfinished.pop_front();
            }
            let parts = vec![None; parts.into()];
            self.unfinished.push_back(Unfinished { from, message, parts });
            self.unfinished.len() - 1
        });
        let all = &mut self.unfinished[at].parts;
        if all.len() != usize::from(parts) {
            return Err("its fragment count differs from that of the message's earlier packets");
        }
        all[usize::from(part)] = Some(piece.to_vec());
        if all.iter().any(Option::is_none) {
            return Ok(None);
        }
        let fragments = self.unfinished.remove(at).map(|u| u.parts).unwrap_or_default();
        let packed: Vec<u8> = fragments.into_iter().flatten().flatten().collect();
        let message = zstd::bulk::decompress(&packed, MESSAGE_BYTES_MAX);
        message.map(Some).map_err(|_| "it cannot be decompressed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes that cannot be compressed.
    fn noise(len: usize, seed: u64) -> Vec<u8> {
        let mut state = seed.wrapping_mul(2).wrapping_add(1);
        let mut next = || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()[0]
        };
        (0..len).map(|_| next()).collect()
    }

    fn reassemble(unpacking: &mut Unpacking<u8>, datagrams: &[Vec<u8>]) -> Option<Vec<u8>> {
        datagrams.iter().filter_map(|d| unpacking.take(1, d).unwrap()).next_back()
    }

    #[test]
    fn fragmented_messages_are_reassembled_in_any_order() {
        let key = Key::new(b"key");
        let mut unpacking = Unpacking::new(key.clone());
        for (n, len) in (0..).zip([0, 1, PART_BYTES, 5 * PART_BYTES, 200_000]) {
            for message in [noise(len, 7), vec![3; len]] {
                let mut datagrams = pack(&key, n, &message).unwrap();
                assert!(datagrams.iter().all(|d| d.len() <= PACKET_BYTES_MAX));
                datagrams.reverse();
                let again = datagrams[0].clone();
                datagrams.push(again); // One datagram arrives twice.
                datagrams.rotate_left(1);
                assert!(reassemble(&mut unpacking, &datagrams) == Some(message), "{len} bytes");
            }
        }
        assert!(pack(&key, 1, &noise(MESSAGE_BYTES_MAX + 1, 3)).is_none());
        // Half of each of very many messages: memory stays bounded, and the next message still gets through.
        for n in 100..10_100 {
            let datagrams = pack(&key, n, &noise(2 * PART_BYTES, n)).unwrap();
            assert_eq!(unpacking.take(1, &datagrams[0]), Ok(None));
        }
        assert_eq!(unpacking.unfinished.len(), UNFINISHED_MAX);
        assert!(reassemble(&mut unpacking, &pack(&key, 5, b"hello").unwrap()).is_some());
    }

    #[test]
    fn packets_without_the_cluster_key_are_ignored() {
        let key = Key::new(b"key");
        let other = Key::new(b"another key");
        let mut unpacking = Unpacking::new(key.clone());
        for len in 0..2 * PACKET_BYTES_MAX {
            assert!(unpacking.take(1, &noise(len, len as u64)).is_err());
        }
        for datagram in pack(&other, 1, &noise(3000, 1)).unwrap() {
            let refused = unpacking.take(1, &datagram);
            assert_eq!(refused, Err("it was not signed with this cluster's key"));
        }
        let good = pack(&key, 1, b"a short message").unwrap().remove(0);
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(unpacking.take(1, &bad).is_err(), "bit {bit}");
        }
        for len in 0..good.len() {
            assert!(unpacking.take(1, &good[..len]).is_err(), "cut at {len}");
        }
        assert!(unpacking.unfinished.is_empty());
        assert_eq!(unpacking.take(1, &good), Ok(Some(b"a short message".to_vec())));
    }

    #[test]
    fn authenticated_packet_of_another_protocol_is_skipped_and_not_refused() {
        let key = Key::new(b"key");
        let mut datagram = pack(&key, 1, b"hello").unwrap().remove(0);
        datagram.truncate(datagram.len() - TAG_BYTES);
        datagram[0] = 1;
        assert_eq!(Unpacking::new(key.clone()).take(1, &key.signed(datagram)), Ok(None));
    }

    #[test]
    fn authenticated_packet_with_invalid_fragment_numbers_is_rejected() {
        let key = Key::new(b"key");
        let sealed = |message: u64, part: u8, parts: u8, bytes: &[u8]| {
            let mut d = vec![PROTOCOL];
            d.extend(message.to_le_bytes());
            d.extend([part, parts]);
            d.extend(bytes);
            let tag = key.tag(&d).finalize().into_bytes();
            d.extend(&tag[..TAG_BYTES]);
            d
        };
        let mut unpacking = Unpacking::new(key.clone());
        assert!(unpacking.take(1, &sealed(1, 2, 2, b"x")).is_err());
        assert!(unpacking.take(1, &sealed(1, 0, 0, b"x")).is_err());
        assert!(unpacking.take(1, &sealed(1, 0, 1, &[0; PART_BYTES + 1])).is_err());
        assert_eq!(unpacking.take(1, &sealed(1, 0, 2, b"x")), Ok(None));
        assert!(unpacking.take(1, &sealed(1, 2, 3, b"x")).is_err());
        assert!(unpacking.take(1, &sealed(1, 0, 3, b"x")).is_err());
        assert!(unpacking.take(1, &sealed(2, 0, 1, b"no zstd")).is_err());
        // A decompression bomb: 64 MiB of zeros fit into a few parts.
        let bomb = zstd::bulk::compress(&vec![0; 64 << 20], 19).unwrap();
        let parts = u8::try_from(bomb.chunks(PART_BYTES).len()).unwrap();
        let mut last = Ok(None);
        for (part, piece) in (0..).zip(bomb.chunks(PART_BYTES)) {
            last = unpacking.take(1, &sealed(3, part, parts, piece));
        }
        assert_eq!(last, Err("it cannot be decompressed"));
    }
}
