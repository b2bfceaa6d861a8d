//! The kernel's view of a connection whose response is late. Only Linux reports it.
//!
//! A slow node has acknowledged everything, a narrow link still transfers bytes, and a forgotten connection does
//! neither. The Python client has the same rules, in `tcp_state.py`.

/// Whether the kernel retransmits without getting an acknowledgment.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "neither rustix nor socket2 wraps TCP_INFO")]
pub(crate) fn is_dead(descriptor: i32) -> bool {
    /// Less than the attempt timeout, and more than two retransmissions on a local network.
    const MAX_PACKET_GAP_MS: u32 = 900;

    // The start of `struct tcp_info`, up to `tcpi_last_ack_recv`.
    let mut info = [0_u32; 15];
    let mut length = 4 * 15;
    let buffer = info.as_mut_ptr().cast();
    // SAFETY: The kernel writes at most `length` bytes, which is the size of `info`, whatever the descriptor.
    let status = unsafe { libc::getsockopt(descriptor, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &raw mut length) };

    let retransmit_count = info[0].to_ne_bytes()[2];
    let ms_since_ack = info[14];
    // Unacknowledged data alone proves nothing, because it may have just been sent on an idle connection.
    status == 0 && retransmit_count > 0 && ms_since_ack > MAX_PACKET_GAP_MS
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn is_dead(_descriptor: i32) -> bool {
    false
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd as _;
    use std::time::{Duration, Instant};

    use socket2::{SockFilter, SockRef};

    use super::*;

    #[test]
    fn connection_is_dead_only_if_its_packets_are_dropped() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let _frozen_node = listener.accept().unwrap();
        client.set_nonblocking(true).unwrap();
        while client.write(&[0; 10_000]).is_ok() {}
        std::thread::sleep(Duration::from_secs(1));
        assert!(!is_dead(client.as_raw_fd()));

        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (node, started_at) = (listener.accept().unwrap().0, Instant::now());
        // This BPF program, "return 0", drops every packet.
        SockRef::from(&node)
            .attach_filter(&[SockFilter::new(6, 0, 0, 0)])
            .unwrap();
        client.set_nonblocking(true).unwrap();
        while client.write(&[0; 10_000]).is_ok() {}
        while !is_dead(client.as_raw_fd()) {
            assert!(started_at.elapsed() < Duration::from_secs(10));
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}
