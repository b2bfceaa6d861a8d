//! Proxies that make one node after the other slow, so that the client keeps hedging requests and moving watches.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep_until, Instant};

use crate::support::Cluster;

/// How long each node forwards nothing. It is longer than the hedge delay, and shorter than the timeout of an attempt.
const STALL_DURATION: Duration = Duration::from_millis(700);

/// The proxies of a cluster, which run until they are dropped.
pub struct Proxies {
    pub endpoints: String,
    _runtime: Runtime,
}

/// When one proxy stalls.
#[derive(Clone, Copy)]
struct Schedule {
    started_at: Instant,
    node_index: usize,
    node_count: usize,
}

impl Schedule {
    async fn wait_for_end_of_stall(self) {
        let turn = self.started_at.elapsed().as_millis() / STALL_DURATION.as_millis();
        if turn % self.node_count as u128 == self.node_index as u128 {
            sleep_until(self.started_at + u32::try_from(turn + 1).unwrap() * STALL_DURATION).await;
        }
    }
}

impl Proxies {
    pub fn start(cluster: &Cluster) -> Proxies {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let (started_at, mut endpoints) = (Instant::now(), Vec::new());
        for (node_index, node) in cluster.nodes.iter().enumerate() {
            let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
            endpoints.push(listener.local_addr().unwrap().to_string());
            let schedule = Schedule {
                started_at,
                node_index,
                node_count: cluster.nodes.len(),
            };
            runtime.spawn(serve(listener, node.endpoint.clone(), schedule));
        }
        Proxies {
            endpoints: endpoints.join(","),
            _runtime: runtime,
        }
    }
}

async fn serve(listener: TcpListener, endpoint: String, schedule: Schedule) {
    while let Ok((client, _)) = listener.accept().await {
        let Ok(node) = TcpStream::connect(&endpoint).await else {
            continue;
        };
        let ((client_reader, client_writer), (node_reader, node_writer)) = (client.into_split(), node.into_split());
        tokio::spawn(forward(client_reader, node_writer, schedule));
        tokio::spawn(forward(node_reader, client_writer, schedule));
    }
}

async fn forward(mut reader: OwnedReadHalf, mut writer: OwnedWriteHalf, schedule: Schedule) -> std::io::Result<()> {
    writer.as_ref().set_nodelay(true)?;
    let mut buffer = Vec::with_capacity(64 << 10);
    while reader.read_buf(&mut buffer).await? > 0 {
        schedule.wait_for_end_of_stall().await;
        writer.write_all(&buffer).await?;
        buffer.clear();
    }
    Ok(())
}
