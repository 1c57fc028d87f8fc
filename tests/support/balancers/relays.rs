//! UDP relays on loopback that carry all traffic between nodes, so that a zone can be cut off
//! without root.
//!
//! A node advertises its relay's address on 127.0.0.1 and binds the same port on [`HIDDEN`]. The
//! relay keeps that port reserved while the node restarts.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use tokio::net::UdpSocket;

pub(crate) const HIDDEN: &str = "127.0.77.1";

#[derive(Clone, Default)]
pub(crate) struct Network(Arc<Mutex<Routes>>);

#[derive(Default)]
struct Routes {
    relays: BTreeMap<u16, (&'static str, Arc<UdpSocket>)>,
    cut: Option<&'static str>,
}

impl Network {
    /// Starts a relay for a node in `zone` and returns its port.
    pub(crate) async fn add(&self, zone: &'static str) -> u16 {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let (port, network) = (socket.local_addr().unwrap().port(), self.clone());
        self.0
            .lock()
            .unwrap()
            .relays
            .insert(port, (zone, Arc::clone(&socket)));
        tokio::spawn(async move {
            let mut packet = vec![0; 65_536];
            loop {
                let Ok((length, from)) = socket.recv_from(&mut packet).await else {
                    continue;
                };
                if let Some(relay) = network.route(from.port(), zone) {
                    let _ = relay.send_to(&packet[..length], (HIDDEN, port)).await;
                }
            }
        });
        port
    }

    /// Drops all packets into and out of a zone; `None` heals the cut.
    pub(crate) fn cut(&self, zone: Option<&'static str>) {
        self.0.lock().unwrap().cut = zone;
    }

    /// The sender's relay, unless the packet would cross the cut.
    fn route(&self, sender: u16, to: &str) -> Option<Arc<UdpSocket>> {
        let routes = self.0.lock().unwrap();
        let (from, relay) = routes.relays.get(&sender)?;
        ((routes.cut == Some(from)) == (routes.cut == Some(to))).then(|| Arc::clone(relay))
    }
}
