// Follows the TCP connections of one listener. `.ci/scan bpf` builds connections.o from this file and compares it.
//
// The structs list only the fields that are read; the loader finds their offsets in the BTF of the running kernel.
// The hooks run in soft interrupts, so the current process says nothing about the owner of a socket.

typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct ns_common { u32 inum; };
struct net { struct ns_common ns; };
typedef struct { struct net *net; } possible_net_t;
struct sock_common { u32 skc_rcv_saddr; possible_net_t skc_net; };
struct sock { struct sock_common __sk_common; u16 sk_protocol; };
struct inet_sock { u16 inet_sport; };
struct tcp_sock { u32 snd_una; };
#pragma clang attribute pop

#define SECTION(name) __attribute__((section(name), used))
#define READ(to, field) probe_read_kernel(&to, sizeof(to), &field)

static void *(*map_lookup)(void *map, const void *key) = (void *)1;
static long (*map_update)(void *map, const void *key, const void *value, u64 flags) = (void *)2;
static long (*map_delete)(void *map, const void *key) = (void *)3;
static u64 (*socket_cookie)(void *sk) = (void *)46;
static long (*probe_read_kernel)(void *to, u32 size, const void *from) = (void *)113;
static u64 (*boot_ns)(void) = (void *)125;

enum { HASH = 1, PER_CPU_ARRAY = 6, NO_PREALLOC = 1, PROTOCOL_TCP = 6 };
enum { ESTABLISHED = 1, CLOSE = 7, CLOSE_WAIT = 8, LISTEN = 10 };

// The rest has to agree with ../ebpf.rs.
enum { HALF_CLOSED, UNANSWERED };
enum { STATES = 16, RETRANSMITS = STATES, UNTRACKED, LIFETIME_SUM, LIFETIMES, LIFETIME_BUCKETS = 11 };

// `last_ns` and `unacknowledged` are those of the last retransmission.
struct suspect { u64 trouble, since_ns, last_ns, unacknowledged; };

#define MAP(name, kind, key_type, value_type, entries, flags) \
    struct {                                                  \
        int (*type)[kind];                                    \
        key_type *key;                                        \
        value_type *value;                                    \
        int (*max_entries)[entries];                          \
        int (*map_flags)[flags];                              \
    } name SECTION(".maps")

// When each connection was established. The loader sets the number of entries.
MAP(births, HASH, u32, u64, 1, NO_PREALLOC);
// Each connection that its client closes is here for a moment, so the entries are allocated in advance.
MAP(suspects, HASH, u32, struct suspect, 4096, 0);
MAP(counters, PER_CPU_ARRAY, u32, u64, LIFETIMES + LIFETIME_BUCKETS, 0);

// Set by the loader, for each listener. Ports and addresses are in network order. An address of 0 stands for any, and for
// IPv6. Unused entries have the port 0.
enum { LISTENERS = 9 };
volatile const u32 NAMESPACE = 0, ADDRESSES[LISTENERS] = {0};
volatile const u16 PORTS[LISTENERS] = {0};

static __attribute__((always_inline)) int is_ours(struct sock *sk) {
    // Not skc_num, which is cleared before the change to CLOSE.
    u16 port = 0;
    READ(port, ((struct inet_sock *)sk)->inet_sport);
    if (!port || sk->sk_protocol != PROTOCOL_TCP) return 0;
    u32 address = sk->__sk_common.skc_rcv_saddr;
#pragma unroll
    for (int i = 0; i < LISTENERS; i++) {
        if (port == PORTS[i] && (!ADDRESSES[i] || address == ADDRESSES[i])) {
            return sk->__sk_common.skc_net.net->ns.inum == NAMESPACE;
        }
    }
    return 0;
}

static __attribute__((always_inline)) void count(u32 index, u64 amount) {
    u64 *counter = map_lookup(&counters, &index);
    if (counter) __sync_fetch_and_add(counter, amount);
}

SECTION("tp_btf/inet_sock_set_state")
int inet_sock_set_state(u64 *arguments) {
    struct sock *sk = (struct sock *)arguments[0];
    u32 before = arguments[1], state = arguments[2];
    if (before == LISTEN || state == LISTEN || before == state || !is_ours(sk)) return 0;
    u32 socket = socket_cookie(sk);
    u64 now = boot_ns();
    count(state % STATES, 1);
    if (state == ESTABLISHED && map_update(&births, &socket, &now, 0)) count(UNTRACKED, 1);
    if (state == CLOSE_WAIT) {
        struct suspect suspect = {HALF_CLOSED, now, now, 0};
        if (map_update(&suspects, &socket, &suspect, 0)) count(UNTRACKED, 1);
    } else if (state != ESTABLISHED && map_lookup(&suspects, &socket)) {
        // Unlike the lookup, this takes a lock.
        map_delete(&suspects, &socket);
    }
    u64 *birth = state == CLOSE ? map_lookup(&births, &socket) : 0;
    if (birth) {
        u64 ms = (now - *birth) / 1000000;
        u32 bucket = 0;
        // Bounds are a quarter of a second times the powers of 4.
        for (u64 bound = 250; bucket < LIFETIME_BUCKETS - 1 && ms > bound; bound *= 4) bucket++;
        count(LIFETIMES + bucket, 1);
        count(LIFETIME_SUM, ms);
        map_delete(&births, &socket);
    }
    return 0;
}

SECTION("tp_btf/tcp_retransmit_skb")
int tcp_retransmit_skb(u64 *arguments) {
    struct sock *sk = (struct sock *)arguments[0];
    if (!is_ours(sk)) return 0;
    u32 socket = socket_cookie(sk), unacknowledged = 0;
    u64 now = boot_ns();
    READ(unacknowledged, ((struct tcp_sock *)sk)->snd_una);
    count(RETRANSMITS, 1);
    struct suspect *known = map_lookup(&suspects, &socket);
    if (known && (known->trouble == HALF_CLOSED || known->unacknowledged == unacknowledged)) {
        known->last_ns = now;
        return 0;
    }
    struct suspect suspect = {UNANSWERED, now, now, unacknowledged};
    if (map_update(&suspects, &socket, &suspect, 0)) count(UNTRACKED, 1);
    return 0;
}

char LICENSE[] SECTION("license") = "Dual BSD/GPL";
