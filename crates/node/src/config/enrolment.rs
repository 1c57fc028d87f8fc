//! The settings of a node that enrols: where its token is, where its files go, and whether it needs
//! the token now.

use std::path::Path;
#[cfg(feature = "authority")]
use std::sync::Arc;

use phalanx_proto::{Error, NodeId};

use super::Config;
#[cfg(feature = "authority")]
use crate::{
    identity::{
        Token,
        enrolment::host_files::{EnrollingHost, needs_token},
    },
    util::clock,
};

/// The environment variable that may hold a token.
pub(super) const TOKEN_VARIABLE: &str = "PHALANX_TOKEN";

/// An enrolment that the node must complete before it can start.
#[derive(Debug)]
pub(crate) struct PendingEnrolment {
    pub(crate) node_id: NodeId,
    pub(super) zone: Option<String>,
    #[cfg(feature = "authority")]
    pub(crate) enrollee: Arc<EnrollingHost>,
}

impl Config {
    /// Sets the certificate files to those in `state-dir/tls`, if the node enrols or has enrolled,
    /// and its configuration names no files.
    pub(crate) fn with_default_files(mut self) -> Self {
        let Some(state_dir) = &self.state_dir else {
            return self;
        };

        let files = [&self.tls.ca, &self.tls.cert, &self.tls.key];
        let names_a_file = files.into_iter().any(Option::is_some);
        if names_a_file || self.identity.is_some() {
            return self;
        }

        let dir = state_dir.join("tls");
        if self.has_token() || dir.join("cert.pem").exists() {
            self.tls.ca = Some(dir.join("ca.pem"));
            self.tls.cert = Some(dir.join("cert.pem"));
            self.tls.key = Some(dir.join("key.pem"));
            self.tls.crl.get_or_insert_with(|| dir.join("crl.pem"));
        }

        self
    }

    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some() || self.token_file.is_some()
    }

    /// The key and value under which errors in the token are reported.
    pub(crate) fn token_setting(&self) -> (&'static str, String) {
        match self.token_file_in_use() {
            Some(path) => ("tls.token-file", phalanx_proto::util::display::path(path)),
            None => (TOKEN_VARIABLE, "…".into()),
        }
    }

    /// The token's file, unless the environment holds a token, which takes precedence.
    fn token_file_in_use(&self) -> Option<&Path> {
        if self.token.is_some() {
            return None;
        }
        self.token_file.as_deref()
    }

    #[cfg(feature = "authority")]
    pub(crate) fn read_token(&self) -> Result<Token, Error> {
        if let Some(path) = self.token_file_in_use() {
            return Token::read_file(path);
        }

        let text: &[u8] = match &self.token {
            Some(text) => text,
            None => &[],
        };
        Token::parse(text, "token")
    }

    #[cfg(feature = "authority")]
    pub(crate) fn has_valid_token(&self) -> bool {
        self.read_token()
            .is_ok_and(|token| clock::wall_now() < token.info().not_after)
    }

    /// Explains how a node whose certificate is unusable gets a new one.
    #[cfg(feature = "authority")]
    pub(crate) fn new_token_remedy(&self) -> String {
        let instruction = if self.token.is_some() {
            format!("restart the node with it in {TOKEN_VARIABLE}")
        } else if let Some(path) = &self.token_file {
            format!("put it into {}", phalanx_proto::util::display::path(path))
        } else {
            "restart the node with its file as tls.token-file or --token-file".into()
        };
        format!("make a new token with phalanx token, and {instruction}")
    }

    /// Reads the token, if the node needs it.
    #[cfg(feature = "authority")]
    pub(super) fn pending_enrolment(&self) -> Result<Option<PendingEnrolment>, Error> {
        if !self.enabled || self.identity.is_some() || !self.has_token() {
            return Ok(None);
        }
        let Some(files) = self.tls.files() else {
            return Ok(None);
        };

        let now = clock::wall_now();
        if !needs_token(&files.cert, now) {
            return Ok(None);
        }

        let token = self.read_token()?;
        let zone = token.info().zone.clone();
        let enrollee = Arc::new(EnrollingHost::new(token, files, now)?);
        Ok(Some(PendingEnrolment {
            node_id: enrollee.node_id(),
            zone,
            enrollee,
        }))
    }

    #[cfg(not(feature = "authority"))]
    pub(super) fn pending_enrolment(&self) -> Result<Option<PendingEnrolment>, Error> {
        if self.token_file.is_none() {
            return Ok(None);
        }

        let reason = "this program cannot enrol".into();
        let remedy = "build it with the feature `authority`".into();
        Err(Error::Identity {
            what: "token".into(),
            fault: reason,
            remedy,
            source: None,
        })
    }
}
