//! A load balancer's address in front of one gateway.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(super) struct Link {
    pub(super) address: SocketAddr,
    is_cut: watch::Sender<bool>,
    /// Empty while the address refuses connections.
    listener: JoinSet<()>,
}

impl Link {
    /// It refuses connections until it is opened.
    pub(super) fn new(address: SocketAddr) -> Self {
        Self { address, is_cut: watch::Sender::new(false), listener: JoinSet::new() }
    }

    /// Passes new connections to `gateway`, and closes the earlier ones.
    pub(super) async fn open(&mut self, gateway: SocketAddr) {
        self.close().await;
        let listener = TcpListener::bind(self.address).await.expect("the link's address is free");
        let is_cut = self.is_cut.subscribe();

        self.listener.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((caller, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(relay(caller, gateway, is_cut.clone()));
            }
        });
    }

    /// Refuses new connections, and closes the open ones.
    pub(super) async fn close(&mut self) {
        self.listener.shutdown().await;
    }

    /// A cut link accepts connections, and holds their bytes until it is repaired.
    pub(super) fn cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }
}

async fn relay(mut caller: TcpStream, gateway: SocketAddr, is_cut: watch::Receiver<bool>) -> io::Result<()> {
    let mut gateway = TcpStream::connect(gateway).await?;
    caller.set_nodelay(true)?;
    gateway.set_nodelay(true)?;

    let (from_caller, to_caller) = caller.split();
    let (from_gateway, to_gateway) = gateway.split();
    tokio::try_join!(copy(from_caller, to_gateway, is_cut.clone()), copy(from_gateway, to_caller, is_cut))?;
    Ok(())
}

async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, mut is_cut: watch::Receiver<bool>) -> io::Result<()> {
    let mut buffer = vec![0; 4096];
    loop {
        let read = from.read(&mut buffer).await;
        is_cut.wait_for(|is_cut| !is_cut).await.map_err(io::Error::other)?;

        match read? {
            0 => return to.shutdown().await,
            length => to.write_all(&buffer[..length]).await?,
        }
    }
}
