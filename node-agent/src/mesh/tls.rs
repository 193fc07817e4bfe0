//! mTLS between agents. The certificates come from files, which are read again after they change.
//!
//! # Invariants
//!
//! - Each side shows a certificate that the cluster's authority has signed. The side that connects also
//!   checks that the other's certificate is for the cluster's name.
//! - If changed files cannot be read or do not fit together, the agent logs an error and keeps the old
//!   certificate.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use rustls::{
    CertificateError, ClientConfig, RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};
use tierkeep::util::{
    clock::{Clock, SystemClock},
    text::decode,
};

/// Time between two checks whether the files have changed.
const LOOK: Duration = Duration::from_secs(1);

/// The files, and the name that certificates are for.
#[derive(Clone, Debug)]
pub struct Files {
    /// This agent's certificate, and those between it and the authority's.
    pub cert: PathBuf,
    /// The key of this agent's certificate.
    pub key: PathBuf,
    /// The authority's certificate.
    pub ca: PathBuf,
    /// The name that every agent's certificate is for.
    pub name: String,
}

/// Certificates in use.
#[derive(Debug)]
pub struct Tls {
    files: Files,
    name: ServerName<'static>,
    now: Mutex<TlsState>,
}

#[derive(Debug)]
struct TlsState {
    loaded: Loaded,
    stamp: Stamp,
    looked: Duration,
}

#[derive(Clone, Debug)]
struct Loaded {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    expiry: Option<u64>,
}

/// When each file was changed, and its length.
type Stamp = [Option<(SystemTime, u64)>; 3];

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    /// The text says what is wrong, and in which file.
    pub fn load(files: Files) -> Result<Self, String> {
        let name = ServerName::try_from(files.name.clone());
        let name =
            name.map_err(|_| format!("{:?} is not a valid name for a certificate", files.name))?;
        let stamp = files.stamp();
        let loaded = files.read()?;
        let looked = SystemClock.monotonic();
        Ok(Self { files, name, now: Mutex::new(TlsState { loaded, stamp, looked }) })
    }

    /// The files that the certificates come from.
    #[must_use]
    pub(crate) fn files(&self) -> &Files {
        &self.files
    }

    /// The name that every agent's certificate is for.
    pub(super) fn name(&self) -> ServerName<'static> {
        self.name.clone()
    }

    pub(super) fn server(&self) -> Arc<ServerConfig> {
        self.current().server
    }

    pub(super) fn client(&self) -> Arc<ClientConfig> {
        self.current().client
    }

    /// When the first certificate of the chain in use expires, in ms since 1970.
    pub(crate) fn expiry(&self) -> Option<u64> {
        self.current().expiry
    }

    fn current(&self) -> Loaded {
        let mut now = self.now.lock().unwrap_or_else(PoisonError::into_inner);
        let time = SystemClock.monotonic();
        if time.saturating_sub(now.looked) >= LOOK {
            now.looked = time;
            let stamp = self.files.stamp();
            if stamp != now.stamp {
                now.stamp = stamp;
                match self.files.read() {
                    Ok(loaded) => {
                        tracing::info!("reloaded {}", self.files.cert.display());
                        now.loaded = loaded;
                    }
                    Err(why) => tracing::error!("keeping the old certificate: {why}"),
                }
            }
        }
        now.loaded.clone()
    }
}

impl Files {
    fn stamp(&self) -> Stamp {
        [&self.cert, &self.key, &self.ca].map(|path| {
            let meta = fs::metadata(path).ok()?;
            Some((meta.modified().ok()?, meta.len()))
        })
    }

    fn read(&self) -> Result<Loaded, String> {
        let at = |path: &Path, e: &dyn std::fmt::Display| format!("{}: {e}", path.display());
        let pem = |path: &Path| match fs::read(path) {
            Ok(bytes) => Ok(decode(&bytes).into_owned().into_bytes()),
            Err(e) => Err(at(path, &e)),
        };
        let certs = |path: &Path| -> Result<Vec<CertificateDer<'static>>, String> {
            let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem(path)?).collect();
            let all = all.map_err(|e| at(path, &e))?;
            if all.is_empty() { Err(at(path, &"the file has no certificate")) } else { Ok(all) }
        };
        let chain = certs(&self.cert)?;
        let authorities = certs(&self.ca)?;
        let key = || PrivateKeyDer::from_pem_slice(&pem(&self.key)?).map_err(|e| at(&self.key, &e));
        let mut roots = RootCertStore::empty();
        for authority in authorities {
            roots.add(authority).map_err(|e| at(&self.ca, &e))?;
        }
        let roots = Arc::new(roots);
        // Set explicitly, so that another provider in the same process changes nothing.
        let provider: Arc<CryptoProvider> = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|e| at(&self.ca, &e))?;
        let expiry = chain.iter().filter_map(|one| expiry(&*verifier, one)).min();
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key()?);
        let mut server = server.map_err(|e| at(&self.cert, &e))?;
        server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key()?)
            .map_err(|e| at(&self.cert, &e))?;
        Ok(Loaded { server: Arc::new(server), client: Arc::new(client), expiry })
    }
}

/// When `certificate` expires, in ms since 1970. rustls returns that date only for one that has expired.
fn expiry(verifier: &dyn ClientCertVerifier, certificate: &CertificateDer<'_>) -> Option<u64> {
    match verifier.verify_client_cert(certificate, &[], UnixTime::since_unix_epoch(Duration::MAX)) {
        Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
            not_after,
            ..
        })) => Some(not_after.as_secs() * 1000),
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // Files of a test need not be durable.
mod tests {
    use super::*;

    #[test]
    fn expiry_is_that_of_the_first_certificate_in_the_chain_to_expire() {
        let dir = tempfile::tempdir().unwrap();
        let [cert, key] = ["cert", "key"].map(|name| dir.path().join(name));
        let pair = rcgen::KeyPair::generate().unwrap();
        fs::write(&key, pair.serialize_pem()).unwrap();
        let end_of = |year| rcgen::date_time_ymd(year, 12, 31);
        let pem = |year, is_ca| {
            let mut params = rcgen::CertificateParams::default();
            params.not_after = end_of(year);
            params.is_ca = is_ca;
            params.self_signed(&pair).unwrap().pem()
        };
        for (own, issuer) in [(1999, 2031), (2050, 2049), (4096, 9999)] {
            let ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            fs::write(&cert, pem(own, rcgen::IsCa::NoCa) + &pem(issuer, ca)).unwrap();
            let files = Files {
                cert: cert.clone(),
                key: key.clone(),
                ca: cert.clone(),
                name: "agent".into(),
            };
            let first = end_of(own.min(issuer)).unix_timestamp().cast_unsigned();
            assert_eq!(Tls::load(files).unwrap().expiry(), Some(first * 1000));
        }
    }
}
