//! Withholds a TLS `ClientHello` from rustls until the node's key, which is kept in an external
//! signing device, is free to sign the answer.
//!
//! quinn reads a connection's first packets under the lock of the entire endpoint, where nothing
//! may wait. So the hello is acknowledged but only buffered. A client that gets nothing else must
//! send probes (RFC 9002 §6.2.2.1), and the first one that finds the key free releases the hello. A
//! client that has given up thus costs no signature.

use std::{
    any::Any,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use quinn::crypto::{
    ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey, ServerConfig, Session,
    UnsupportedVersion,
};
use quinn_proto::{
    ConnectionId, Side, TransportError, TransportErrorCode,
    transport_parameters::TransportParameters,
};
use tokio::sync::mpsc;

use crate::identity::Device;

/// The maximum number of bytes withheld: ten times a hello with a post-quantum key share.
const WITHHELD_MAX: usize = 16 * 1024;

/// The TLS configuration of one incoming handshake.
pub(super) struct HelloGate {
    tls: Arc<dyn ServerConfig>,
    device: Device,
    is_open: AtomicBool,
    refusals: mpsc::Sender<TransportError>,
}

impl HelloGate {
    /// Also returns the receiver of rustls's refusal, which comes in a call that cannot fail.
    pub(super) fn new(
        tls: Arc<dyn ServerConfig>,
        device: Device,
    ) -> (Arc<Self>, mpsc::Receiver<TransportError>) {
        let (sender, receiver) = mpsc::channel(1);
        let gate = Arc::new(Self {
            tls,
            device,
            is_open: AtomicBool::new(false),
            refusals: sender,
        });

        (gate, receiver)
    }

    /// Allows the hello to be released. From now on, a packet may block its thread for a signature.
    pub(super) fn open(&self) {
        self.is_open.store(true, SeqCst);
    }
}

impl ServerConfig for HelloGate {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        params: &TransportParameters,
    ) -> Box<dyn Session> {
        let tls = Arc::clone(&self.tls).start_session(version, params);
        Box::new(GatedSession {
            tls,
            gate: Some(self),
            withheld: Vec::new(),
        })
    }

    fn initial_keys(
        &self,
        version: u32,
        dst_cid: &ConnectionId,
    ) -> Result<Keys, UnsupportedVersion> {
        self.tls.initial_keys(version, dst_cid)
    }

    fn retry_tag(&self, version: u32, orig_dst_cid: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.tls.retry_tag(version, orig_dst_cid, packet)
    }
}

struct GatedSession {
    tls: Box<dyn Session>,
    /// `None` once the answer is signed.
    gate: Option<Arc<HelloGate>>,
    withheld: Vec<u8>,
}

impl Session for GatedSession {
    fn read_handshake(&mut self, bytes: &[u8]) -> Result<bool, TransportError> {
        if self.gate.is_none() {
            return self.tls.read_handshake(bytes);
        }

        if self.withheld.len() + bytes.len() > WITHHELD_MAX {
            return Err(TransportErrorCode::CRYPTO_BUFFER_EXCEEDED.into());
        }

        self.withheld.extend_from_slice(bytes);
        let has_handshake_data = false;
        Ok(has_handshake_data)
    }

    /// quinn calls this after every packet of the handshake.
    fn write_handshake(&mut self, bytes: &mut Vec<u8>) -> Option<Keys> {
        if let Some(gate) = &self.gate {
            let may_release_hello = gate.is_open.load(SeqCst) && !self.withheld.is_empty();
            if !may_release_hello {
                return None;
            }

            // If the key is busy, the hello stays withheld until the next packet.
            let _key_permit = gate.device.try_permit()?;
            let hello = std::mem::take(&mut self.withheld);
            if let Err(error) = self.tls.read_handshake(&hello) {
                gate.is_open.store(false, SeqCst);
                let _ = gate.refusals.try_send(error); // the handshake may have been abandoned
                return None;
            }
        }

        let keys = self.tls.write_handshake(bytes)?;
        self.gate = None;
        Some(keys)
    }

    fn initial_keys(&self, dst_cid: &ConnectionId, side: Side) -> Keys {
        self.tls.initial_keys(dst_cid, side)
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.tls.handshake_data()
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.tls.peer_identity()
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        self.tls.early_crypto()
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.tls.early_data_accepted()
    }

    fn is_handshaking(&self) -> bool {
        self.tls.is_handshaking()
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        self.tls.transport_parameters()
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        self.tls.next_1rtt_keys()
    }

    fn is_valid_retry(&self, orig_dst_cid: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.tls.is_valid_retry(orig_dst_cid, header, payload)
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        self.tls.export_keying_material(output, label, context)
    }
}
