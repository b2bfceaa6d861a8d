//! The kernel's view of a connection whose response is late. Only Linux reports it.
//!
//! A slow node has acknowledged everything, a narrow link still transfers bytes, and a forgotten connection does
//! neither. The Python client has the same rules, in `tcp_state.py`.

/// By default, a connection is idle or its state is unknown.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TcpState {
    pub is_uploading: bool,
    pub is_downloading: bool,
    pub is_dead: bool,
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "neither rustix nor socket2 wraps TCP_INFO")]
pub(crate) fn read_tcp_state(descriptor: i32) -> Option<TcpState> {
    /// Less than the attempt timeout, and more than two retransmissions on a local network.
    const MAX_PACKET_GAP_MS: u32 = 900;
    // The start of `struct tcp_info`, whose definitions in the C libraries lack the newer fields.
    let (mut info, mut length) = ([0_u32; 37], 4 * 37);
    let buffer = info.as_mut_ptr().cast();
    // SAFETY: The kernel writes at most `length` bytes, which is the size of `info`, whatever the descriptor.
    let status = unsafe { libc::getsockopt(descriptor, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &raw mut length) };
    let [unacked_count, ms_since_data, ms_since_ack, unsent_bytes] = [6, 13, 14, 36].map(|index| info[index]);
    let retransmit_count = info[0].to_ne_bytes()[2];
    // Unacknowledged data alone proves nothing, because it may have just been sent on an idle connection.
    let is_dead = retransmit_count > 0 && ms_since_ack > MAX_PACKET_GAP_MS;
    (status == 0).then_some(TcpState {
        is_uploading: unacked_count > 0 && unsent_bytes > 0 && !is_dead,
        is_downloading: ms_since_data < MAX_PACKET_GAP_MS,
        is_dead,
    })
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn read_tcp_state(_descriptor: i32) -> Option<TcpState> {
    None
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd as _;
    use std::time::{Duration, Instant};

    use socket2::{SockFilter, SockRef};

    use super::*;

    #[test]
    fn connection_is_dead_only_if_its_packets_are_dropped() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut node, descriptor) = (listener.accept().unwrap().0, client.as_raw_fd());
        let state = || read_tcp_state(descriptor).unwrap();
        client.set_nonblocking(true).unwrap();
        while client.write(&[0; 10_000]).is_ok() {}
        std::thread::sleep(Duration::from_secs(1));
        let frozen = state();
        assert!(
            !frozen.is_dead && !frozen.is_uploading && !frozen.is_downloading,
            "{frozen:?}"
        );

        client.set_nonblocking(false).unwrap();
        node.write_all(b"x").unwrap();
        client.read_exact(&mut [0]).unwrap();
        assert!(state().is_downloading);

        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (node, descriptor) = (listener.accept().unwrap().0, client.as_raw_fd());
        let (state, started_at) = (|| read_tcp_state(descriptor).unwrap(), Instant::now());
        // This BPF program, "return 0", drops every packet.
        SockRef::from(&node)
            .attach_filter(&[SockFilter::new(6, 0, 0, 0)])
            .unwrap();
        client.set_nonblocking(true).unwrap();
        while client.write(&[0; 10_000]).is_ok() {}
        assert!(state().is_uploading || state().is_dead);
        while !state().is_dead {
            assert!(started_at.elapsed() < Duration::from_secs(10));
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}
