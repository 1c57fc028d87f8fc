//! Runs an external signing key on its own thread, and shares its time among claims, handshakes and
//! records.

use std::{
    collections::VecDeque,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Mutex,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::Duration,
};

use rustls::{
    SignatureAlgorithm, SignatureScheme,
    sign::{Signer, SigningKey as TlsKey},
};

use crate::util::{
    clock,
    sync::{call_user_code, lock},
};

/// The longest wait for a handshake's signature; the peer gives up a second later.
const SIGN_TIMEOUT: Duration = Duration::from_secs(4);
/// An incoming handshake gets a permit if the handshakes ahead of it should be done within this
/// delay. A peer that dials a restarted node waits only a second, so with a longer queue the key
/// would sign for peers that have given up.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(250);
/// The maximum number of requests queued for each purpose. Each handshake among them occupies a
/// thread.
const QUEUED_JOBS_MAX: usize = 32;
/// Incoming handshakes get only half of the queue. The rest stays free for this node's own dials.
const INCOMING_HANDSHAKES_MAX: usize = QUEUED_JOBS_MAX / 2;
/// The maximum number of signatures made while a record waits. Handshakes go first, since a node
/// without connections is suspected. But anyone can start a handshake, so their priority needs a
/// limit.
const RECORD_OVERTAKES_MAX: u32 = 4;

pub(super) type SignResult = Result<Vec<u8>, String>;
type SignFn = dyn Fn(&[u8]) -> SignResult + Send + Sync;

/// The purpose of a signature, which decides its priority in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyUse {
    Claim,
    Handshake,
    Record,
}

/// A handle to an external key. Its thread starts with the first signature and ends with the last
/// handle.
#[derive(Clone)]
pub(crate) struct Device {
    scheme: SignatureScheme,
    algorithm: SignatureAlgorithm,
    key: Arc<SignFn>,
    queue: Arc<Mutex<Queue>>,
    worker: Arc<Mutex<Option<Worker>>>,
}

struct Worker {
    waker: SyncSender<()>,
    thread: thread::JoinHandle<()>,
}

/// An incoming handshake's permission to use the key, until dropped.
pub(crate) struct KeyPermit(Arc<Mutex<Queue>>);

impl Drop for KeyPermit {
    fn drop(&mut self) {
        lock(&self.0).permits -= 1;
    }
}

impl Device {
    pub(super) fn new(
        (scheme, algorithm): (SignatureScheme, SignatureAlgorithm),
        key: Arc<SignFn>,
    ) -> Self {
        Self {
            scheme,
            algorithm,
            key,
            queue: Arc::default(),
            worker: Arc::default(),
        }
    }

    pub(super) fn scheme(&self) -> SignatureScheme {
        self.scheme
    }

    /// Returns a permit for an incoming handshake, unless its signature would have to wait too
    /// long.
    pub(crate) fn try_permit(&self) -> Option<KeyPermit> {
        let mut queue = lock(&self.queue);
        let handshakes_ahead = queue.permits.max(queue.pending_handshakes());

        if handshakes_ahead >= INCOMING_HANDSHAKES_MAX {
            return None;
        }
        if queue.estimate_signing_time(handshakes_ahead) > QUEUE_DELAY_MAX {
            return None;
        }

        queue.permits += 1;
        Some(KeyPermit(Arc::clone(&self.queue)))
    }

    /// Blocks until the message is signed, as rustls requires.
    pub(super) fn sign(&self, message: &[u8]) -> SignResult {
        if lock(&self.queue).is_overloaded() {
            return Err("too many handshakes wait for it".into());
        }

        let (sender, receiver) = sync_channel(1);
        let job_id = self.submit(KeyUse::Handshake, message.to_vec(), move |result| {
            let _ = sender.try_send(result); // the wait may have timed out
        })?;

        if let Ok(result) = receiver.recv_timeout(SIGN_TIMEOUT) {
            return result;
        }

        lock(&self.queue).jobs.retain(|job| job.id != job_id);
        Err(format!("no answer within {SIGN_TIMEOUT:?}"))
    }

    /// Queues a message and returns the job's id. `on_signed` runs on the key's thread, before the
    /// next signature.
    pub(super) fn submit(
        &self,
        usage: KeyUse,
        message: Vec<u8>,
        on_signed: impl FnOnce(SignResult) + Send + 'static,
    ) -> Result<u64, String> {
        let mut worker = lock(&self.worker);
        let worker = match &mut *worker {
            Some(worker) => worker,
            vacant => {
                let new_worker = self.start_thread()?;
                vacant.insert(new_worker)
            }
        };

        let mut queue = lock(&self.queue);
        if queue.queued_count(usage) >= QUEUED_JOBS_MAX {
            return Err("too many signatures wait for it".into());
        }

        queue.last_job_id += 1;
        let job_id = queue.last_job_id;
        queue.jobs.push_back(Job {
            id: job_id,
            usage,
            message,
            on_signed: Box::new(on_signed),
        });

        let _ = worker.waker.try_send(()); // one pending wake-up is enough
        Ok(job_id)
    }

    /// Ends the signing thread, so that the application may fork. The next signature starts a new
    /// one.
    pub(super) fn stop_thread(&self) {
        let Some(Worker { waker, thread }) = lock(&self.worker).take() else {
            return;
        };

        drop(waker);
        let _ = thread.join(); // or a fork could inherit the queue locked
    }

    fn start_thread(&self) -> Result<Worker, String> {
        let (waker, wakeups) = sync_channel(1);
        let key = Arc::clone(&self.key);
        let queue = Arc::clone(&self.queue);

        let builder = thread::Builder::new().name("phalanx-signer".into());
        match builder.spawn(move || serve(&*key, &queue, &wakeups)) {
            Ok(thread) => Ok(Worker { waker, thread }),
            Err(error) => Err(format!("no thread for it: {error}")),
        }
    }
}

impl fmt::Debug for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Device")
            .field("scheme", &self.scheme)
            .finish_non_exhaustive()
    }
}

impl TlsKey for Device {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        if !offered.contains(&self.scheme) {
            return None;
        }
        Some(Box::new(self.clone()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.algorithm
    }
}

impl Signer for Device {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        Self::sign(self, message)
            .map_err(|reason| rustls::Error::General(format!("the signing key: {reason}")))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

struct Job {
    id: u64,
    usage: KeyUse,
    message: Vec<u8>,
    on_signed: Box<dyn FnOnce(SignResult) + Send>,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    last_job_id: u64,
    /// The purpose of the latest job, and whether the key is still signing it.
    latest_use: Option<KeyUse>,
    is_busy: bool,
    /// The number of signatures made since a record began to wait.
    record_overtakes: u32,
    /// The duration of the last signature.
    signing_time: Duration,
    /// The number of live `KeyPermit`s.
    permits: usize,
}

impl Queue {
    fn queued_count(&self, usage: KeyUse) -> usize {
        self.jobs.iter().filter(|job| job.usage == usage).count()
    }

    fn pending_handshakes(&self) -> usize {
        let is_signing_handshake = self.is_busy && self.latest_use == Some(KeyUse::Handshake);
        let queued = self.queued_count(KeyUse::Handshake);
        if is_signing_handshake {
            queued + 1
        } else {
            queued
        }
    }

    fn estimate_signing_time(&self, signatures: usize) -> Duration {
        let count = u32::try_from(signatures).unwrap_or(u32::MAX);
        self.signing_time.saturating_mul(count)
    }

    /// Whether one more handshake would time out, given that claims and records take some of the
    /// time.
    fn is_overloaded(&self) -> bool {
        let time_for_handshakes = SIGN_TIMEOUT / 2;
        self.estimate_signing_time(self.pending_handshakes()) > time_for_handshakes
    }

    /// Removes the next job from the queue, and marks the key as busy with it.
    fn start_next(&mut self) -> Option<Job> {
        let index = (0..self.jobs.len()).min_by_key(|&index| self.rank(self.jobs[index].usage))?;
        let job = self.jobs.remove(index)?;

        let overtakes_record = job.usage != KeyUse::Record && self.queued_count(KeyUse::Record) > 0;
        self.record_overtakes = if overtakes_record {
            self.record_overtakes + 1
        } else {
            0
        };

        self.latest_use = Some(job.usage);
        self.is_busy = true;
        Some(job)
    }

    /// The lowest rank is signed first. A claim may be a refutation and goes first, but not twice
    /// in a row.
    fn rank(&self, usage: KeyUse) -> u8 {
        match usage {
            KeyUse::Claim if self.latest_use != Some(KeyUse::Claim) => 0,
            KeyUse::Record if self.record_overtakes >= RECORD_OVERTAKES_MAX => 1,
            KeyUse::Handshake => 2,
            KeyUse::Record => 3,
            KeyUse::Claim => 4,
        }
    }
}

fn serve(key: &SignFn, queue: &Mutex<Queue>, wakeups: &Receiver<()>) {
    while wakeups.recv().is_ok() {
        // The queue is unlocked while a job runs.
        for job in std::iter::from_fn(|| lock(queue).start_next()) {
            run_job(key, queue, job);
        }
    }
}

fn run_job(key: &SignFn, queue: &Mutex<Queue>, job: Job) {
    let started_at = clock::monotonic();
    let result = catch_unwind(AssertUnwindSafe(|| key(&job.message)));

    {
        let mut queue = lock(queue);
        queue.signing_time = started_at.elapsed();
        queue.is_busy = false;
    }

    let on_signed = job.on_signed;
    call_user_code("a log subscriber", || {
        let result = result.unwrap_or_else(|_| Err("it panicked".into()));
        on_signed(result);
    });
}

#[cfg(test)]
mod tests {
    use super::{KeyUse::*, *};

    fn job(usage: KeyUse) -> Job {
        Job {
            id: 0,
            usage,
            message: Vec::new(),
            on_signed: Box::new(drop),
        }
    }

    /// The order of signatures if each purpose submits a new job as soon as it is served.
    fn signing_order<const N: usize>(uses: &[KeyUse]) -> [KeyUse; N] {
        let mut queue = Queue {
            jobs: uses.iter().copied().map(job).collect(),
            ..Queue::default()
        };
        std::array::from_fn(|_| {
            let usage = queue.start_next().unwrap().usage;
            queue.jobs.push_back(job(usage));
            usage
        })
    }

    #[test]
    fn claims_go_first_and_no_use_of_the_key_starves_another() {
        assert_eq!(
            signing_order(&[Record, Handshake, Claim]),
            [Claim, Handshake, Claim, Handshake, Claim, Record]
        );

        let expected = [
            Handshake, Handshake, Handshake, Handshake, Record, Handshake,
        ];
        assert_eq!(signing_order(&[Record, Handshake]), expected);
    }

    #[test]
    fn a_slower_key_permits_fewer_concurrent_handshakes() {
        let scheme = (SignatureScheme::ED25519, SignatureAlgorithm::ED25519);
        let device = Device::new(scheme, Arc::new(|_| Ok(Vec::new())));

        for (millis, expected) in [(1, 16), (100, 3), (500, 1)] {
            lock(&device.queue).signing_time = Duration::from_millis(millis);
            let permits: Vec<_> = std::iter::from_fn(|| device.try_permit()).collect();
            assert_eq!(permits.len(), expected, "at {millis} ms");
        }

        lock(&device.queue).jobs.extend([Handshake; 5].map(job));
        let error = device.sign(b"m").unwrap_err();
        assert!(error.contains("too many handshakes"));
    }
}
