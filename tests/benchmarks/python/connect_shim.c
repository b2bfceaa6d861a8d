/* An LD_PRELOAD library for fleet.py, which counts connection attempts and gives each thread its own source address.
 *
 * Python cannot count them, because ZeroMQ reconnects in its I/O thread, and the REQ example takes the only monitor
 * that a socket can have. ZeroMQ's own option for a source address lists all network interfaces for each attempt. */

#include <netinet/in.h>
#include <stdint.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

_Atomic long dial_count;
_Atomic uint32_t next_source;

int connect(int socket, const struct sockaddr *address, socklen_t length) {
    static _Thread_local uint32_t thread_source;
    if (address->sa_family == AF_INET && next_source) {
        dial_count++;
        if (!thread_source) thread_source = next_source++;
        struct sockaddr_in source = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(thread_source)};
        /* Without this option, a fleet would use up the machine's ephemeral ports. */
        int enabled = 1;
        if (setsockopt(socket, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &enabled, sizeof enabled) < 0) return -1;
        if (bind(socket, (struct sockaddr *)&source, sizeof source) < 0) return -1;
    }
    return syscall(SYS_connect, socket, address, length);
}
