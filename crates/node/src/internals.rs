//! The private methods of this crate's public types that other crates call. Each is documented
//! where it is defined.

use std::{
    ffi::OsString,
    path::PathBuf,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, SystemTime},
};

use phalanx_proto::{
    Error, share,
    types::state::{Options, StateType, SyncableState, Value},
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::Serialize;

use crate::{
    Cluster, Config,
    config::CheckedConfig,
    driver::{Confirmation, Driver, StateStream, TableInput},
    identity::{ActiveCrl, Identity, Policy, RevocationList},
};

share! {
    pub trait ClusterInternals for Cluster {
        fn driver(self: &Self) -> &Arc<Driver>;
        fn declared_type(self: &Self, name: &str) -> Option<StateType>;
        fn records(self: &Self, state_type: &StateType) -> impl Iterator<Item = SyncableState>;
        #[cfg(all(feature = "control", unix))]
        fn signer_of(
            self: &Self,
            state_type: &StateType,
            key: &str,
        ) -> Option<(phalanx_proto::NodeId, String)>;
        fn prepare_write(
            self: &Self,
            state_type: StateType,
            key: String,
            value: &(impl Serialize + ?Sized),
        ) -> Result<(StateType, String, Value), Error>;
        fn write_checked(
            self: &Self,
            state_type: &StateType,
            key: &str,
            value: Value,
            options: Options,
        ) -> Result<Option<SyncableState>, Error>;
        fn write_confirmed(
            self: &Self,
            state_type: &StateType,
            key: &str,
            value: Value,
            timeout: Duration,
        ) -> Result<(SyncableState, Confirmation<'_>), Error>;
    }

    pub trait StateStreamInternals for StateStream {
        fn read_again(self: &mut Self);
        fn is_catching_up(self: &Self) -> bool;
        fn poll_input(self: &mut Self, cx: &mut Context<'_>) -> Poll<Option<TableInput>>;
    }

    pub trait ConfigInternals for Config {
        fn check(self: &Self) -> Result<CheckedConfig, Error>;
        fn set_default_state_dir(self: &mut Self, dir: PathBuf);
        fn with_variables(
            self: Self,
            variables: impl IntoIterator<Item = (OsString, OsString)>,
        ) -> Result<Self, Error>;
    }

    pub trait IdentityInternals for Identity {
        fn check_usable(self: &Self, policy: Policy, now: SystemTime) -> Result<(), Error>;
        fn renew_by(self: &Self) -> SystemTime;
        fn renewal_remedy(self: &Self) -> String;
        fn chain(self: &Self) -> &[CertificateDer<'static>];
        fn secret(self: &Self) -> Option<&PrivateKeyDer<'static>>;
        fn roots(self: &Self) -> &[CertificateDer<'static>];
        fn crls(self: &Self) -> &[Arc<RevocationList>];
        fn lists(self: &Self) -> Vec<ActiveCrl>;
    }

    #[cfg(feature = "authority")]
    pub trait TokenInternals for crate::identity::Token {
        fn parse(bytes: &[u8], label: &str) -> Result<Self, Error>;
        fn decode(payload: &[u8], label: &str) -> Result<Self, Error>;
    }
}
