//! Identifies client processes on Kubernetes by the token that the kubelet has put into their pod: a JSON Web
//! Token, signed with a key that the cluster publishes.
//!
//! This module checks tokens. `keys` gets the public keys, and the core decides what a tenant may do.
//!
//! # Invariants
//!
//! - A token is valid only if the cluster has signed it for this agent's audience, and only until it expires.
//!   If the token names a node (Kubernetes 1.30 and newer) and this agent knows its own, the two must be the
//!   same.
//! - A key is used only with an algorithm of its own kind, and never as a shared secret.
//! - No token is logged. The names in a token are logged only after it has been verified.

mod keys;
mod signatures;

use std::path::Path;

use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header, errors::ErrorKind};
use serde::Deserialize;
use tierkeep::{
    Error, Result,
    agent::server::{Identify, Tenant},
    util::clock::{Clock, SystemClock},
};

use self::keys::Keys;
pub(crate) use self::keys::Source;

/// How much the clocks of two nodes may differ, in seconds.
const LEEWAY_S: u64 = 30;

/// The algorithms that sign the tokens of service accounts.
const ALGORITHMS: [Algorithm; 5] =
    [Algorithm::RS256, Algorithm::RS384, Algorithm::RS512, Algorithm::ES256, Algorithm::ES384];

/// Identifies client processes by the tokens of their service accounts.
#[derive(Debug)]
pub(crate) struct Identity {
    keys: Keys,
    audience: String,
    /// This node's name in its cluster.
    node: Option<String>,
}

#[derive(Deserialize)]
struct Claims {
    #[serde(rename = "kubernetes.io")]
    bound: Bound,
}

#[derive(Deserialize)]
struct Bound {
    namespace: String,
    serviceaccount: ObjectName,
    node: Option<ObjectName>,
}

#[derive(Deserialize)]
struct ObjectName {
    name: String,
}

impl Identity {
    /// `copy` is a file for the keys. The agent uses them if `source` does not answer at the next start.
    #[must_use]
    pub(crate) fn new(source: Source, copy: &Path, audience: &str, node: Option<&str>) -> Self {
        signatures::install();
        let keys = Keys::new(source, copy.into());
        Self { keys, audience: audience.into(), node: node.map(String::from) }
    }

    fn key(&self, token: &str) -> Result<(Algorithm, DecodingKey)> {
        let header = decode_header(token).map_err(|e| no_token(&e))?;
        if !ALGORITHMS.contains(&header.alg) {
            let why = format!(
                "the service account token is signed with the unsupported algorithm {:?}",
                header.alg
            );
            return Err(invalid(why));
        }
        let id = header
            .kid
            .ok_or_else(|| invalid("the service account token does not name its signing key"))?;
        let key = self.keys.find(&id, SystemClock.monotonic())?;
        DecodingKey::from_jwk(&key).map(|key| (header.alg, key)).map_err(|e| no_token(&e))
    }
}

impl Identify for Identity {
    fn identify(&self, token: &str) -> Result<Tenant> {
        let (algorithm, key) = self.key(token)?;
        let mut validation = Validation::new(algorithm);
        validation.leeway = LEEWAY_S;
        validation.validate_nbf = true;
        validation.set_audience(&[&self.audience]);
        validation.set_required_spec_claims(&["exp", "aud"]);
        let claims = decode::<Claims>(token, &key, &validation).map_err(|e| match e.kind() {
            ErrorKind::ExpiredSignature => invalid(
                "the token has expired: mount a projected volume, which renews the token's file \
                 (TIERKEEP_TOKEN_FILE), and check this node's clock",
            ),
            ErrorKind::InvalidAudience => invalid(format!(
                "the token is for another audience: the agent's audience is {:?} (token_audience), \
                 so set that one in the pod's projected volume",
                self.audience
            )),
            ErrorKind::MissingRequiredClaim(claim) => {
                invalid(format!("the token has no {claim:?}: use the token of a projected volume"))
            }
            ErrorKind::InvalidSignature => {
                invalid("the token's signature does not match the cluster's signing key")
            }
            _ => no_token(&e),
        })?;
        let Bound { namespace, serviceaccount, node } = claims.claims.bound;
        let tenant = Tenant::new(&namespace, &serviceaccount.name)?;
        match (node, &self.node) {
            (Some(theirs), Some(ours)) if theirs.name != *ours => Err(invalid(format!(
                "the token of {tenant} is for a pod of node {:?}, but this node is {ours:?}",
                theirs.name
            ))),
            _ => Ok(tenant),
        }
    }
}

fn invalid(why: impl Into<String>) -> Error {
    Error::Invalid { why: why.into() }
}

fn no_token(e: &jsonwebtoken::errors::Error) -> Error {
    invalid(format!("the client did not send a valid service account token: {e}"))
}

#[cfg(test)]
mod tests;
