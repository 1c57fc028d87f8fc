//! Sessions that any node may serve, in two maps: see docs/sessions.md.

use std::{sync::Arc, time::Duration};

use hmac::{Hmac, KeyInit, Mac};
use phalanx::{Cluster, Error, Map, state::WriteOptions};
use sha2::Sha256;
use uuid::Uuid;

const IDLE: Duration = Duration::from_mins(30);
/// Twice as long as a login's, so that the data cannot expire first.
const DATA_IDLE: Duration = Duration::from_hours(1);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

type Cart = Vec<String>;

pub struct Sessions {
    logins: Map<u64>,
    carts: Map<Cart>,
    key: Hmac<Sha256>,
    max_len: usize,
}

impl Sessions {
    /// All nodes need the same secret: 32 random bytes from your configuration.
    pub fn open(node: &Cluster, secret: &[u8; 32], max_len: usize) -> Result<Self, Error> {
        Ok(Self {
            logins: node.map("logins")?,
            carts: node.map("carts")?,
            key: Hmac::new_from_slice(secret).expect("HMAC takes a key of any length"),
            max_len,
        })
    }

    /// Returns the value of the cookie, or `None` if there are too many sessions.
    pub fn log_in(&self, user: u64) -> Result<Option<String>, Error> {
        if self.logins.len() >= self.max_len {
            return Ok(None);
        }

        let id = Uuid::new_v4().simple().to_string();
        let options = WriteOptions::new().with_ttl(IDLE);
        self.logins.insert_with(&id, &user, options)?;

        let tag = self.key.clone().chain_update(&id).finalize().into_bytes();
        let tag = u128::from_be_bytes(*tag.first_chunk().expect("the tag has 32 bytes"));
        Ok(Some(format!("{id}.{tag:032x}")))
    }

    /// Prolongs a session, and returns its user and its cart.
    pub fn visit(&self, cookie: &str) -> Option<(u64, Arc<Cart>)> {
        let id = self.verify(cookie)?;
        let user = self.logins.get(id)?;

        // After an error, the next request tries again.
        let _ = self.logins.touch(id, IDLE);
        let _ = self.carts.touch(id, DATA_IDLE);
        Some((*user, self.carts.get(id).unwrap_or_default()))
    }

    /// Stores a session's cart. Returns `false` if the session has ended.
    pub fn change(&self, cookie: &str, cart: &Cart) -> Result<bool, Error> {
        let Some(id) = self.verify(cookie) else {
            return Ok(false);
        };
        if !self.logins.contains_key(id) {
            return Ok(false);
        }

        let options = WriteOptions::new().with_ttl(DATA_IDLE);
        self.carts.insert_with(id, cart, options)?;
        Ok(true)
    }

    /// Ends a session. Returns whether all live nodes have confirmed that.
    pub async fn log_out(&self, cookie: &str) -> Result<bool, Error> {
        let Some(id) = self.verify(cookie) else {
            return Ok(true); // no node has such a session
        };

        // The login may not have arrived here yet, so it is removed even if it is absent.
        let is_confirmed = match self.logins.remove_confirmed(id, CONFIRM_TIMEOUT).await {
            Ok(spread) => spread.missing.is_empty(),
            Err(Error::TooManyConfirmations { .. }) => false, // the removal still spreads
            Err(error) => return Err(error),
        };

        if self.carts.contains_key(id) {
            let _ = self.carts.remove(id); // otherwise it expires
        }
        Ok(is_confirmed)
    }

    /// Returns the session's id, if `log_in` has made the cookie.
    fn verify<'a>(&self, cookie: &'a str) -> Option<&'a str> {
        let (id, tag) = cookie.split_once('.')?;
        let tag = u128::from_str_radix(tag, 16).ok()?.to_be_bytes();

        let expected = self.key.clone().chain_update(id);
        expected.verify_truncated_left(&tag).ok()?;
        Some(id)
    }
}
