//! Requires a password of an htpasswd file.
//!
//! Invariant
//! - Any client can cause a slow hash. So one runs at a time, off the threads that serve traffic, with fair queuing by
//!   namespace. A password that was right before needs none.

mod hash;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use data_encoding::BASE64_NOPAD;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue, WWW_AUTHENTICATE};
use lictor_route_table as table;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::Stop;
use crate::head::{Head, Headers};
use crate::http::exchange::Exchange;
use crate::http::failure::Failure;
use crate::http::{alias, response};

const FORWARDED_USER: HeaderName = HeaderName::from_static("x-forwarded-user");
/// The longest `Authorization` header. The time of MD5-crypt grows with the password.
const HEADER_MAX: usize = 1024;
/// How long a request waits for other hashes.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// Tokio's mutex is granted in order of arrival.
type Queue = Arc<tokio::sync::Mutex<()>>;

pub(super) struct BasicAuth {
    challenge: HeaderValue,
    file: Arc<PasswordFile>,
}

/// The files in use. Rules share them, and so their verified passwords survive an update.
#[derive(Default)]
pub(super) struct PasswordFiles {
    files: Mutex<Vec<Weak<PasswordFile>>>,
    queue: Queue,
}

struct PasswordFile {
    namespace: String,
    users: String,
    /// That of the namespace, and then that of the process.
    queues: [Queue; 2],
    key: hmac::Key,
    /// The HMAC of each user's latest right password.
    verified: Mutex<BTreeMap<String, hmac::Tag>>,
}

impl BasicAuth {
    pub(super) fn compile(auth: &table::BasicAuth, files: &PasswordFiles) -> Result<Self, String> {
        table::BasicAuth::parse(&auth.users)?;
        let challenge = HeaderValue::try_from(format!("Basic realm=\"{}\", charset=\"UTF-8\"", auth.realm));
        Ok(Self { challenge: challenge.map_err(|_| "the realm is invalid")?, file: files.of(auth)? })
    }

    /// Checks the request as it was received, because an earlier policy may have removed its password from `head`.
    pub(super) async fn check(&self, exchange: &Arc<Exchange>, head: &mut Cow<'_, Head>) -> Result<(), Stop> {
        if let Some((name, password)) = credentials(&exchange.head.headers)
            && let Ok(user) = HeaderValue::try_from(&name)
            && Arc::clone(&self.file).verify(name, password).await?
        {
            let headers = &mut head.to_mut().headers;
            headers.remove(AUTHORIZATION);
            alias::remove(headers, &FORWARDED_USER);
            headers.insert(FORWARDED_USER, user);
            return Ok(());
        }
        let mut response = response::local_reply(Arc::clone(exchange), Failure::WrongPassword);
        response.head.headers.insert(WWW_AUTHENTICATE, self.challenge.clone());
        Err(Stop::Response(Box::new(response)))
    }
}

impl PasswordFiles {
    fn of(&self, auth: &table::BasicAuth) -> Result<Arc<PasswordFile>, &'static str> {
        let mut files = self.files.lock();
        files.retain(|file| file.strong_count() > 0);
        let siblings = || files.iter().filter_map(Weak::upgrade).filter(|it| it.namespace == auth.namespace);
        if let Some(same) = siblings().find(|it| it.users == auth.users) {
            return Ok(same);
        }
        let file = Arc::new(PasswordFile {
            namespace: auth.namespace.clone(),
            users: auth.users.clone(),
            queues: siblings()
                .next()
                .map_or_else(|| [Queue::default(), Arc::clone(&self.queue)], |it| it.queues.clone()),
            key: hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).map_err(|_| "no random key")?,
            verified: Mutex::default(),
        });
        files.push(Arc::downgrade(&file));
        Ok(file)
    }
}

impl PasswordFile {
    async fn verify(self: Arc<Self>, name: String, password: Vec<u8>) -> Result<bool, Failure> {
        if self.was_verified(&name, &password) {
            return Ok(true);
        }
        let [of_namespace, of_process] = self.queues.clone();
        let queuing = async { [of_namespace.lock_owned().await, of_process.lock_owned().await] };
        let permits = timeout(QUEUE_TIMEOUT, queuing).await.map_err(|_| Failure::Overloaded)?;
        let hashing = tokio::task::spawn_blocking(move || {
            // Held here, because the client may leave while the hash runs.
            let _permits = permits;
            // A browser sends several first requests at once.
            self.was_verified(&name, &password) || self.hash(name, &password)
        });
        hashing.await.map_err(|_| Failure::Overloaded)
    }

    fn was_verified(&self, name: &str, password: &[u8]) -> bool {
        self.verified.lock().get(name).is_some_and(|tag| hmac::verify(&self.key, password, tag.as_ref()).is_ok())
    }

    fn hash(&self, name: String, password: &[u8]) -> bool {
        let entries = table::BasicAuth::parse(&self.users).unwrap_or_default();
        let own = entries.iter().find(|(user, _)| *user == name);
        // An unknown name takes as long as a known one.
        let is_right = own.or(entries.first()).is_some_and(|(_, it)| hash::matches(*it, password)) && own.is_some();
        if is_right {
            self.verified.lock().insert(name, hmac::sign(&self.key, password));
        }
        is_right
    }
}

/// The name and the password (RFC 7617).
fn credentials(headers: &Headers) -> Option<(String, Vec<u8>)> {
    let header = headers.get(AUTHORIZATION)?.to_str().filter(|header| header.len() <= HEADER_MAX)?;
    let (_, encoded) = header.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let decoded = BASE64_NOPAD.decode(encoded.trim().trim_end_matches('=').as_bytes()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    Some((str::from_utf8(&decoded[..colon]).ok()?.to_owned(), decoded[colon + 1..].to_vec()))
}
