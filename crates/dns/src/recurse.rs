//! Forwards queries for other domains to the configured recursors.
//!
//! Invariants
//! - Every query uses a fresh random ID and its own socket, and so its own port. Responses to another question or from
//!   another address are ignored.
//! - Each recursor is tried once, for up to `recursor_timeout`.
//! - At most [`PASSED_ON_MAX`] queries are in flight, so unresponsive recursors cannot starve lookups in our domains.
//! - A forwarded query that loops back is not forwarded again, so an agent that is its own recursor does not loop.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use lictor_config::{DnsConfig, Strategy};
use lictor_runtime::{Rng, shuffle};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use crate::resolve::Transport;

/// Bytes of the largest answer over UDP.
const RESPONSE_BYTES_MAX: usize = 65_535;
/// The EDNS payload size of the agent's own lookups.
const PAYLOAD_BYTES: u16 = 1232;

/// Maximum queries in flight to recursors; further ones fail. Half of one socket's in-flight limit.
const PASSED_ON_MAX: usize = crate::serve::QUERIES_MAX / 2;

/// The queries in flight to recursors.
#[derive(Default)]
pub(crate) struct UnderWay(Mutex<HashSet<(u16, Vec<Query>)>>);

/// Registers one in-flight query until dropped.
struct InFlightQuery<'a> {
    under_way: &'a UnderWay,
    key: (u16, Vec<Query>),
}

impl UnderWay {
    /// Returns `None` at the limit.
    fn register(&self, id: u16, queries: &[Query]) -> Option<InFlightQuery<'_>> {
        let (key, mut all) = ((id, queries.to_vec()), self.0.lock());
        if all.len() >= PASSED_ON_MAX {
            tracing::warn!(at_most = PASSED_ON_MAX, "too many queries in flight to recursors; not forwarding");
            return None;
        }
        all.insert(key.clone());
        Some(InFlightQuery { under_way: self, key })
    }

    /// Whether `request` is a forwarded query that looped back. An identical concurrent query is a false positive once
    /// in 65,536 times.
    fn holds(&self, request: &Message) -> bool {
        self.0.lock().contains(&(request.metadata.id, request.queries.clone()))
    }
}

impl Drop for InFlightQuery<'_> {
    fn drop(&mut self) {
        self.under_way.0.lock().remove(&self.key);
    }
}

/// Forwards `request` and returns the first NOERROR or NXDOMAIN response, if any.
pub(crate) async fn forward(
    settings: &DnsConfig,
    rng: &dyn Rng,
    request: &Message,
    transport: Transport,
    under_way: &UnderWay,
) -> Option<Message> {
    if under_way.holds(request) {
        let name = request.queries.first().map(|query| query.name.to_string()).unwrap_or_default();
        tracing::warn!(%name, "DNS forwarding loop detected; recursors must not name this agent");
        return None;
    }
    let mut recursors = settings.recursors.clone();
    if settings.recursor_strategy == Strategy::Random {
        shuffle(&mut recursors, rng);
    }
    for recursor in recursors {
        let id = rng.next_u64() as u16;
        let _in_flight = under_way.register(id, &request.queries)?;
        match exchange(recursor, id, request, transport, settings.recursor_timeout).await {
            Ok(mut answer) => {
                let code = answer.metadata.response_code;
                if matches!(code, ResponseCode::NoError | ResponseCode::NXDomain) {
                    answer.metadata.id = request.metadata.id;
                    answer.metadata.recursion_available = true;
                    return Some(answer);
                }
                tracing::debug!(%recursor, %code, "recursor returned an error");
            }
            Err(error) => tracing::debug!(%recursor, %error, "recursor query failed"),
        }
    }
    None
}

/// Looks up a CNAME or SRV target through the recursors.
pub(crate) async fn lookup(
    settings: &DnsConfig,
    rng: &dyn Rng,
    name: &Name,
    kind: RecordType,
    under_way: &UnderWay,
) -> Vec<Record> {
    if settings.recursors.is_empty() {
        return Vec::new();
    }
    let mut request = Message::new(0, MessageType::Query, OpCode::Query);
    request.metadata.recursion_desired = true;
    request.add_query(Query::query(name.clone(), kind));
    let mut edns = Edns::new();
    edns.set_max_payload(PAYLOAD_BYTES);
    request.set_edns(edns);
    let query_over = async |transport| forward(settings, rng, &request, transport, under_way).await;
    let mut answer = query_over(Transport::UDP).await;
    if answer.as_ref().is_some_and(|cut| cut.metadata.truncation) {
        answer = query_over(Transport::Tcp).await.or(answer);
    }
    let is_relevant = |record: &Record| {
        matches!(record.record_type(), RecordType::A | RecordType::AAAA | RecordType::CNAME)
            || record.record_type() == kind
    };
    answer.map(|answer| answer.answers.into_iter().filter(is_relevant).collect()).unwrap_or_default()
}

async fn exchange(
    recursor: SocketAddr,
    id: u16,
    request: &Message,
    transport: Transport,
    limit: Duration,
) -> io::Result<Message> {
    let mut question = request.clone();
    question.metadata.id = id;
    let bytes = question.to_vec().map_err(io::Error::other)?;
    let exchange = async {
        match transport {
            Transport::Udp(_) => over_udp(recursor, &bytes, &question).await,
            Transport::Tcp => over_tcp(recursor, &bytes, &question).await,
        }
    };
    tokio::time::timeout(limit, exchange).await.map_err(io::Error::from)?
}

async fn over_udp(recursor: SocketAddr, bytes: &[u8], question: &Message) -> io::Result<Message> {
    let any = if recursor.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    // Once connected, the kernel drops packets from other addresses.
    socket.connect(recursor).await?;
    socket.send(bytes).await?;
    let mut buffer = vec![0; RESPONSE_BYTES_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // A mismatched response may be spoofed; keep waiting for the real one.
        if let Some(answer) = answering(&buffer[..length], question) {
            return Ok(answer);
        }
    }
}

async fn over_tcp(recursor: SocketAddr, bytes: &[u8], question: &Message) -> io::Result<Message> {
    let mut stream = TcpStream::connect(recursor).await?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), bytes].concat()).await?;
    let mut buffer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut buffer).await?;
    answering(&buffer, question).ok_or_else(|| io::Error::other("response does not match the query"))
}

/// Decodes `bytes` if they are a response to `question`.
fn answering(bytes: &[u8], question: &Message) -> Option<Message> {
    let answer = Message::from_vec(bytes).ok()?;
    let is_it = answer.metadata.message_type == MessageType::Response
        && answer.metadata.id == question.metadata.id
        && answer.queries == question.queries;
    is_it.then_some(answer)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hickory_proto::rr::RData;
    use hickory_proto::rr::rdata::A;
    use lictor_runtime::{SeededRng, Tasks};
    use tokio::net::TcpListener;

    use super::*;

    /// A recursor that sends a spoofed response, then one with `code`. Records each query's ID and source port.
    pub(crate) async fn recursor(
        code: ResponseCode,
        received: Arc<Mutex<Vec<(u16, u16)>>>,
        tasks: &Tasks,
    ) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tasks.spawn(async move {
            let mut buffer = [0; 4096];
            loop {
                let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
                let request = Message::from_vec(&buffer[..length]).unwrap();
                received.lock().push((request.metadata.id, from.port()));
                let mut answer = Message::response(request.metadata.id, OpCode::Query);
                answer.metadata.response_code = code;
                answer.queries.clone_from(&request.queries);
                let name = request.queries[0].name.clone();
                answer.add_answer(Record::from_rdata(name, 60, RData::A(A::new(192, 0, 2, 1))));
                let mut forged = answer.clone();
                forged.metadata.id = forged.metadata.id.wrapping_add(1);
                forged.answers.clear();
                for message in [forged, answer] {
                    socket.send_to(&message.to_vec().unwrap(), from).await.unwrap();
                }
            }
        });
        address
    }

    fn settings(recursors: Vec<SocketAddr>, recursor_strategy: Strategy) -> DnsConfig {
        DnsConfig { recursors, recursor_strategy, recursor_timeout: Duration::from_secs(2), ..DnsConfig::default() }
    }

    #[tokio::test]
    async fn first_successful_recursor_wins_with_fresh_ids_and_ports() {
        let (tasks, rng) = (Tasks::new(), SeededRng::new(3));
        let [bad, good] = [Arc::default(), Arc::<Mutex<Vec<(u16, u16)>>>::default()];
        let recursors = vec![
            recursor(ResponseCode::ServFail, Arc::clone(&bad), &tasks).await,
            recursor(ResponseCode::NoError, Arc::clone(&good), &tasks).await,
        ];
        let settings = settings(recursors, Strategy::Sequential);
        let name = Name::from_ascii("www.example.com.").unwrap();
        for _ in 0..3 {
            assert_eq!(lookup(&settings, &rng, &name, RecordType::A, &UnderWay::default()).await.len(), 1);
        }
        assert_eq!(bad.lock().len(), 3);
        let good = good.lock();
        let distinct: std::collections::BTreeSet<_> = good.iter().collect();
        assert_eq!(distinct.len(), 3, "{good:?}");
        assert!(good.iter().all(|(id, _)| *id != 0), "{good:?}");
        tasks.cancel();
    }

    #[tokio::test]
    async fn truncated_response_is_retried_over_tcp() {
        let (tasks, rng) = (Tasks::new(), SeededRng::new(3));
        // Both need the same port, and another process may hold it for UDP.
        let (tcp, udp) = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
                break (tcp, udp);
            }
        };
        let answer = |question: &[u8], count: u8| {
            let request = Message::from_vec(question).unwrap();
            let mut answer = Message::response(request.metadata.id, OpCode::Query);
            answer.queries.clone_from(&request.queries);
            answer.metadata.truncation = count == 1;
            for last in 1..=count {
                let name = request.queries[0].name.clone();
                answer.add_answer(Record::from_rdata(name, 60, RData::A(A::new(192, 0, 2, last))));
            }
            answer.to_vec().unwrap()
        };
        let settings = settings(vec![tcp.local_addr().unwrap()], Strategy::Sequential);
        tasks.spawn(async move {
            let mut buffer = [0; 4096];
            let (length, from) = udp.recv_from(&mut buffer).await.unwrap();
            udp.send_to(&answer(&buffer[..length], 1), from).await.unwrap();
            let (mut stream, _) = tcp.accept().await.unwrap();
            let length = usize::from(stream.read_u16().await.unwrap());
            stream.read_exact(&mut buffer[..length]).await.unwrap();
            let complete = answer(&buffer[..length], 40);
            stream.write_u16(complete.len() as u16).await.unwrap();
            stream.write_all(&complete).await.unwrap();
        });
        let name = Name::from_ascii("www.example.com.").unwrap();
        assert_eq!(lookup(&settings, &rng, &name, RecordType::A, &UnderWay::default()).await.len(), 40);
        tasks.cancel();
    }

    #[tokio::test]
    async fn looped_query_is_not_forwarded_again() {
        let (tasks, rng, under_way) = (Tasks::new(), SeededRng::new(3), UnderWay::default());
        let received = Arc::<Mutex<Vec<(u16, u16)>>>::default();
        let settings =
            settings(vec![recursor(ResponseCode::NoError, Arc::clone(&received), &tasks).await], Strategy::Sequential);
        let mut request = Message::new(7, MessageType::Query, OpCode::Query);
        request.add_query(Query::query(Name::from_ascii("www.example.com.").unwrap(), RecordType::A));
        let pass_on = async || forward(&settings, &rng, &request, Transport::UDP, &under_way).await.is_some();
        {
            let _in_flight = under_way.register(7, &request.queries);
            assert!(!pass_on().await, "it went round");
        }
        assert!(received.lock().is_empty());
        assert!(pass_on().await, "another client's query");
        assert!(under_way.0.lock().is_empty());
        tasks.cancel();
    }

    #[tokio::test]
    async fn random_strategy_spreads_queries() {
        let (tasks, rng) = (Tasks::new(), SeededRng::new(3));
        let [one, two] = [Arc::default(), Arc::<Mutex<Vec<(u16, u16)>>>::default()];
        let recursors = vec![
            recursor(ResponseCode::NoError, Arc::clone(&one), &tasks).await,
            recursor(ResponseCode::NoError, Arc::clone(&two), &tasks).await,
        ];
        let settings = settings(recursors, Strategy::Random);
        for _ in 0..20 {
            lookup(&settings, &rng, &Name::from_ascii("x.example.").unwrap(), RecordType::A, &UnderWay::default())
                .await;
        }
        assert!(one.lock().len() > 3 && two.lock().len() > 3);
        tasks.cancel();
    }
}
