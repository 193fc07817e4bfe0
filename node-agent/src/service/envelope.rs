//! Encrypts the key of a job for its nodes, because others can read the store in which they meet.
//!
//! A random key encrypts the message once, with ChaCha20-Poly1305. Each recipient gets that key, encrypted
//! under the result of X25519 and HKDF-SHA256. The sender is not authenticated.
//!
//! # Invariants
//!
//! - Every key encrypts one message, so the nonce can be constant.
//! - A private key is used once, and never leaves its process.

use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral},
    error::Unspecified,
    hkdf::{HKDF_SHA256, Salt},
    rand::{SystemRandom, generate},
};

/// The library gives no reasons: the input is invalid, or the system has no random numbers.
type Result<T> = std::result::Result<T, Unspecified>;

/// A key pair for one message.
#[derive(Debug)]
pub struct KeyPair {
    private: EphemeralPrivateKey,
    /// What a sender needs.
    pub public: Vec<u8>,
}

impl KeyPair {
    /// A random pair.
    pub fn new() -> Result<Self> {
        let private = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new())?;
        Ok(Self { public: private.compute_public_key()?.as_ref().into(), private })
    }

    /// Decrypts the result of [`encrypt`], given this recipient's header.
    pub fn decrypt(self, header: &[u8], body: &[u8]) -> Result<Vec<u8>> {
        let (sender, key) = header.split_at_checked(self.public.len()).ok_or(Unspecified)?;
        let key = open(agree(self.private, sender, [sender, &self.public])?, key)?;
        open(UnboundKey::new(&CHACHA20_POLY1305, &key)?, body)
    }
}

/// Returns a header for each public key, and the body for all.
pub fn encrypt(message: &[u8], recipients: &[Vec<u8>]) -> Result<(Vec<Vec<u8>>, Vec<u8>)> {
    let key: [u8; 32] = generate(&SystemRandom::new())?.expose();
    let mut headers = Vec::new();
    for recipient in recipients {
        let KeyPair { private, public } = KeyPair::new()?;
        let encrypted = seal(agree(private, recipient, [&public, recipient])?, &key)?;
        headers.push([public, encrypted].concat());
    }
    Ok((headers, seal(UnboundKey::new(&CHACHA20_POLY1305, &key)?, message)?))
}

/// `parties` are the public keys of the sender and the recipient.
fn agree(own: EphemeralPrivateKey, other: &[u8], parties: [&[u8]; 2]) -> Result<UnboundKey> {
    let extract = |shared: &[u8]| Salt::new(HKDF_SHA256, b"tierkeep job key").extract(shared);
    let secret = agree_ephemeral(own, &UnparsedPublicKey::new(&X25519, other), extract)?;
    Ok(secret.expand(&parties, &CHACHA20_POLY1305)?.into())
}

fn seal(key: UnboundKey, plain: &[u8]) -> Result<Vec<u8>> {
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    let mut bytes = plain.to_vec();
    LessSafeKey::new(key).seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes)?;
    Ok(bytes)
}

fn open(key: UnboundKey, encrypted: &[u8]) -> Result<Vec<u8>> {
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    let mut bytes = encrypted.to_vec();
    Ok(LessSafeKey::new(key).open_in_place(nonce, Aad::empty(), &mut bytes)?.to_vec())
}
