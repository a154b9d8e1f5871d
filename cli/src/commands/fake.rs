//! A fake agent for tests: returns canned responses to known requests and 404 to all others.

use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::api::{Api, ApiFlags};

/// A fake HTTP API that stops with the test's runtime.
pub(crate) struct Fake {
    address: String,
    last_body: Arc<Mutex<String>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Fake {
    /// Starts a fake with a status and body for each `METHOD /path?query`.
    pub(crate) async fn responding(responses: &[(&'static str, u16, &'static str)]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let responses = responses.to_vec();
        let last_body = Arc::new(Mutex::new(String::new()));
        let bodies = last_body.clone();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        lictor_runtime::Tasks::new().spawn(async move {
            // A client may cancel its request, for example a blocking query of a listener that stops.
            'accept: loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut read = Vec::new();
                let (head, length) = loop {
                    let mut bytes = [0; 4096];
                    let Ok(count @ 1..) = stream.read(&mut bytes).await else { continue 'accept };
                    read.extend_from_slice(&bytes[..count]);
                    let text = String::from_utf8(read.clone()).unwrap();
                    if let Some((head, _)) = text.split_once("\r\n\r\n") {
                        let length = head.to_lowercase();
                        let length = length
                            .split("content-length: ")
                            .nth(1)
                            .map_or(0, |rest| rest.split("\r\n").next().unwrap().parse().unwrap());
                        break (head.to_owned(), length);
                    }
                };
                while read.len() < head.len() + 4 + length {
                    let mut bytes = [0; 4096];
                    let Ok(count @ 1..) = stream.read(&mut bytes).await else { continue 'accept };
                    read.extend_from_slice(&bytes[..count]);
                }
                *bodies.lock().unwrap() = String::from_utf8(read[head.len() + 4..].to_vec()).unwrap();
                let request = head.split(" HTTP/").next().unwrap();
                recorded.lock().unwrap().push(request.to_owned());
                let (status, body) = responses.iter().find(|it| it.0 == request).map_or((404, ""), |it| (it.1, it.2));
                let reply =
                    format!("HTTP/1.1 {status} x\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
                drop(stream.write_all(reply.as_bytes()).await);
            }
        });
        Self { address, last_body, requests }
    }

    /// A client for the fake.
    pub(crate) fn api(&self) -> Api {
        Api::connect(&self.flags()).unwrap()
    }

    /// API flags that point to the fake.
    pub(crate) fn flags(&self) -> ApiFlags {
        ApiFlags::at(&self.address)
    }

    /// The listen address.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// `METHOD /path?query` of every request so far.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    /// The body of the last request.
    pub(crate) fn last_body(&self) -> String {
        self.last_body.lock().unwrap().clone()
    }
}
