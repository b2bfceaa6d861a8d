/* An exhaustive model of commit offers (danube_raft/raft/commit_offer.py). test_commit_offer.py runs it.
 *
 * Properties:
 * - is_same_history: no two nodes commit different entries at an index.
 * - is_leader_complete: every leader of a later term holds each committed entry, even if it was elected first.
 * - is_read_current: a read index covers everything that any node had committed when the read arrived.
 *
 * Abstractions, which keep the search complete:
 * - The network keeps every message, and may deliver it at any time, repeatedly, or never. A leader only appends, so
 *   its log, its highest offers and the highest acks stand for all messages of its term.
 * - Every possible ack and offer is sent at once, even if the follower is not waiting or a configuration is
 *   uncommitted. A follower receives an offer in the step that uses it, because an offer has no other effect.
 * - Only an offer that was used raises `highest_offer_index`. The code's read index is therefore never lower.
 * - An election is one step, and each term has one leader. A failed election only makes nodes ignore messages. An
 *   election beyond the bounds is checked, but its winner takes no steps.
 * - A follower's commit index is not stored. The properties need only the longest log that any node has committed.
 * - Reads do not affect each other, so one read is pending at a time.
 *
 * Each macro that starts with BUG_ removes one condition of the rule, and must violate a property.
 */

#ifndef NODES
#define NODES 3
#endif
#ifndef TERMS
#define TERMS 3 /* at most 7 */
#endif
#ifndef ENTRIES
#define ENTRIES 2 /* at most 4 */
#endif
#ifndef READS
#define READS 1
#endif
/* 1: a leader may remove all voters except node 2. The new quorum can then be disjoint from the quorum of an offer. */
#ifndef CHANGE
#define CHANGE 0
#endif

#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

/* A log is a hexadecimal number whose lowest digit is entry 1. A digit is a term, plus 8 for a configuration. */
#define CONFIGURATION 8
#define LENGTH(log) (((log) >= 1) + ((log) >= 16) + ((log) >= 256) + ((log) >= 4096))
#define PREFIX(log, index) ((log) & ((1 << 4 * (index)) - 1))
#define TERM_AT(log, index) ((log) >> 4 * ((index) - 1) & 7)
#define APPENDED(log, entry) ((log) | (entry) << 4 * LENGTH(log))
/* The order of the log check in elections: by last term, then by length. */
#define RANK(log) ((log) == 0 -> 0 : 8 * TERM_AT(log, LENGTH(log)) + LENGTH(log))
/* 0: the old voters are active; 1: the joint configuration; 2: the new voters. */
#define STAGE(log) (CHANGE -> HAS(log, 3) + HAS(log, 7) + HAS(log, 11) + HAS(log, 15) : 0)

/* A set of nodes is a bit mask. */
#define HAS(set, n) ((set) >> (n) & 1)
#define IS_MAJORITY(set) (2 * (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3) + HAS(set, 4)) > NODES)
#ifdef BUG_NO_JOINT_CONSENSUS
#define IS_QUORUM(set, log) (STAGE(log) == 0 -> IS_MAJORITY(set) : HAS(set, 2))
#else
#define IS_QUORUM(set, log) ((STAGE(log) == 2 || IS_MAJORITY(set)) && (STAGE(log) == 0 || HAS(set, 2)))
#endif

typedef Node {
    int log;
    int disk_log; /* Keeps a truncated suffix until the next write. */
    byte term;
    byte disk_term;
    byte durable_index
}

typedef Term {
    /* The messages that the leader has sent, which outlive it. */
    int log;
    byte offers[NODES];
    byte leader;
    /* The leader's volatile state, and the acks that were sent to it. */
    bool is_led;
    byte start_index;
    byte commit_index;
    byte highest_offer_index;
    byte acks[NODES]
}

typedef Read {
    byte term; /* 0: no read is pending. */
    byte required_index;
    byte round_index; /* 0: the read has a witness and needs no round. */
    byte confirmed_by
}

Node nodes[NODES];
Term terms[TERMS + 1];
Read pending;
byte last_term;
int committed_log;

/* Scratch variables, which are valid within one step. */
hidden byte n, t, i, holders, is_needed, is_same_history, is_leader_complete, is_read_current;

/* A process has no state. Its ID selects one combination of a node, a term and an index for its steps. */
#define ID (_pid % NODES)
#define TERM (_pid / NODES % TERMS + 1)
#define INDEX (_pid / (NODES * TERMS) % (ENTRIES + 1))
#define SELF nodes[ID]
#define LEADER terms[TERM]
#define IS_LEADER (LEADER.is_led && LEADER.leader == ID)
#define IS_RECEIVER (LEADER.log != 0 && LEADER.leader != ID && SELF.term <= TERM)

/* The nodes that the leader knows to have `index` on disk, including itself. */
#define ACK(n, index) ((n < NODES && LEADER.acks[n % NODES] >= index) << n)
#define ACKED_BY(index) (ACK(0, index) | ACK(1, index) | ACK(2, index) | ACK(3, index) | ACK(4, index))

#define IS_VERIFIED(n, index) (PREFIX(nodes[n].log, index) == PREFIX(terms[nodes[n].term].log, index))

/* commit_offer.min_read_index */
#define MIN_READ_INDEX MAX(LEADER.commit_index, LEADER.highest_offer_index)

inline commit(index) {
    is_same_history = PREFIX(SELF.log, MIN(index, LENGTH(committed_log))) == PREFIX(committed_log, index);
    assert(is_same_history);
    for (t : SELF.term + 1 .. last_term) {
        is_leader_complete = PREFIX(terms[t].log, index) == PREFIX(SELF.log, index);
        assert(is_leader_complete)
    }
    committed_log = MAX(committed_log, PREFIX(SELF.log, index))
}

/* Merges equivalent states, by dropping the messages that their receiver will reject even after a crash. */
inline drop_obsolete_messages() {
    for (t : 1 .. last_term) {
        is_needed = terms[t].is_led;
        for (n : 0 .. NODES - 1) {
            if
            :: nodes[n].disk_term > t -> terms[t].offers[n] = 0
            :: else -> is_needed = is_needed || n != terms[t].leader
            fi
        }
        if
        :: !is_needed -> terms[t].log = 0; terms[t].leader = 0
        :: else
        fi
    }
    skip
}

/* Sends every ack and every offer of this term that is possible now. */
inline send_acks_and_offers(led_term) {
    for (i : 1 .. (terms[led_term].is_led -> LENGTH(terms[led_term].log) : 0)) {
        holders = 0;
        for (n : 0 .. NODES - 1) {
            if
            :: nodes[n].term == led_term && nodes[n].durable_index >= i && IS_VERIFIED(n, i) ->
                terms[led_term].acks[n] = MAX(terms[led_term].acks[n], i)
            :: else
            fi;
            holders = holders | (terms[led_term].acks[n] >= i) << n
        }
#ifdef BUG_LEADER_IGNORES_DISK
        holders = holders | 1 << terms[led_term].leader;
#endif
        /* commit_offer.offerable_index */
        for (n : 0 .. NODES - 1) {
            if
#ifdef BUG_OFFER_WITHOUT_QUORUM
            :: n != terms[led_term].leader && HAS(holders, terms[led_term].leader) ->
#else
            :: n != terms[led_term].leader && IS_QUORUM(holders | 1 << n, terms[led_term].log) ->
#endif
                terms[led_term].offers[n] = MAX(terms[led_term].offers[n], i)
            :: else
            fi
        }
    }
    drop_obsolete_messages()
}

inline clear_read() {
    pending.term = 0;
    pending.required_index = 0;
    pending.round_index = 0;
    pending.confirmed_by = 0
}

inline step_down(node) {
    t = nodes[node].term;
    if
    :: terms[t].is_led && terms[t].leader == node ->
        terms[t].is_led = false;
        terms[t].start_index = 0;
        terms[t].commit_index = 0;
        terms[t].highest_offer_index = 0;
        for (i : 0 .. NODES - 1) {
            terms[t].acks[i] = 0
        }
        if
        :: pending.term == t -> clear_read()
        :: else
        fi
    :: else
    fi
}

/* RaftState.become_follower and RaftState.forget_leader_log */
inline enter_term(node, new_term) {
    if
    :: nodes[node].term < new_term ->
        step_down(node);
#ifdef BUG_OFFER_OUTLIVES_TERM
        terms[new_term].offers[node] = MAX(terms[new_term].offers[node], terms[nodes[node].term].offers[node]);
#endif
        nodes[node].term = new_term
    :: else
    fi
}

inline write(node, index) {
    nodes[node].disk_term = nodes[node].term;
    nodes[node].disk_log = PREFIX(nodes[node].log, index);
    nodes[node].durable_index = index
}

inline complete_read(index) {
    is_read_current = index >= pending.required_index;
    assert(is_read_current);
    clear_read()
}

active [NODES * TERMS * (ENTRIES + 1)] proctype replication() {
end:
    do
    /* The leader appends a proposal. */
    :: d_step {
        IS_LEADER && INDEX == LENGTH(SELF.log) + 1 ->
        SELF.log = APPENDED(SELF.log, TERM);
        LEADER.log = SELF.log;
        send_acks_and_offers(TERM)
    }
    /* membership_change.start and membership_change.advance */
    :: d_step {
        CHANGE && IS_LEADER && INDEX == LENGTH(SELF.log) + 1 && LEADER.commit_index >= LEADER.start_index &&
        STAGE(SELF.log) < 2 && STAGE(PREFIX(SELF.log, LEADER.commit_index)) == STAGE(SELF.log) ->
        SELF.log = APPENDED(SELF.log, TERM + CONFIGURATION);
        LEADER.log = SELF.log;
        send_acks_and_offers(TERM)
    }
    /* leader.advance_commit */
    :: d_step {
        IS_LEADER && INDEX > LEADER.commit_index && INDEX >= LEADER.start_index &&
        IS_QUORUM(ACKED_BY(INDEX), LEADER.log) ->
        commit(INDEX);
        LEADER.commit_index = (READS || CHANGE -> INDEX : 0)
    }
    /* commit_offer.commit_offered_entries, for an offer of this node's term. Its leader may be long gone. */
    :: d_step {
        SELF.term == TERM && LEADER.leader != ID && INDEX > 0 && INDEX <= LEADER.offers[ID] &&
#ifndef BUG_FOLLOWER_IGNORES_DISK
        INDEX <= SELF.durable_index &&
#endif
#ifndef BUG_ENTRY_TERM_UNCHECKED
        TERM_AT(SELF.log, INDEX) == SELF.term &&
#endif
        INDEX <= LENGTH(SELF.log) && IS_VERIFIED(ID, INDEX) ->
        commit(INDEX);
        LEADER.highest_offer_index = (READS && LEADER.is_led -> MAX(LEADER.highest_offer_index, INDEX) : 0)
    }
    /* follower.on_append_entries, for a message that passes the consistency check and ends at INDEX. */
    :: d_step {
        IS_RECEIVER && INDEX <= LENGTH(LEADER.log) && (SELF.term < TERM || !IS_VERIFIED(ID, INDEX)) ->
        enter_term(ID, TERM);
        if
        :: PREFIX(SELF.log, INDEX) != PREFIX(LEADER.log, INDEX) ->
            SELF.log = PREFIX(LEADER.log, INDEX);
            do
            :: PREFIX(SELF.log, SELF.durable_index) != PREFIX(SELF.disk_log, SELF.durable_index) -> SELF.durable_index--
            :: else -> break
            od
        :: else
        fi;
        send_acks_and_offers(TERM)
    }
    /* Core.on_durable: the term and the log up to INDEX reach the disk. */
    :: d_step {
        SELF.term == TERM && INDEX >= SELF.durable_index && INDEX <= LENGTH(SELF.log) &&
        (INDEX > SELF.durable_index || SELF.disk_term < TERM) ->
        write(ID, INDEX);
        send_acks_and_offers(TERM)
    }
    /* The node crashes and restarts. */
    :: d_step {
        SELF.term == TERM && INDEX == 0 && (IS_LEADER || SELF.term != SELF.disk_term || SELF.log != SELF.disk_log) ->
        step_down(ID);
        SELF.term = SELF.disk_term;
        SELF.log = SELF.disk_log;
        SELF.durable_index = LENGTH(SELF.log);
        send_acks_and_offers(SELF.term)
    }
    od
}

/* This node wins the next term. The voters make their logs durable first, because votes are held until then. */
#define CAN_VOTE(n) (n < NODES && !HAS(voters, n) && RANK(nodes[n % NODES].log) <= RANK(SELF.log))
active [NODES] proctype election() {
    byte voters;
end:
    do
    :: atomic {
        voters = 1 << ID;
        do
        :: !IS_QUORUM(voters, SELF.log) && CAN_VOTE(0) -> voters = voters | 1
        :: !IS_QUORUM(voters, SELF.log) && CAN_VOTE(1) -> voters = voters | 2
        :: !IS_QUORUM(voters, SELF.log) && CAN_VOTE(2) -> voters = voters | 4
        :: !IS_QUORUM(voters, SELF.log) && CAN_VOTE(3) -> voters = voters | 8
        :: !IS_QUORUM(voters, SELF.log) && CAN_VOTE(4) -> voters = voters | 16
        :: else -> break
        od;
        d_step {
            is_leader_complete = !IS_QUORUM(voters, SELF.log) ||
                                 PREFIX(SELF.log, LENGTH(committed_log)) == committed_log;
            assert(is_leader_complete);
            if
            /* Without a change, the nodes are symmetric, so one outcome of the first election stands for all. */
            :: IS_QUORUM(voters, SELF.log) && last_term < TERMS && LENGTH(SELF.log) < ENTRIES &&
               (last_term > 0 || CHANGE || (ID == 0 && voters == (2 << NODES / 2) - 1)) ->
                last_term++;
                for (n : 0 .. NODES - 1) {
                    if
                    :: HAS(voters, n) -> enter_term(n, last_term); write(n, LENGTH(nodes[n].log))
                    :: else
                    fi
                }
                SELF.log = APPENDED(SELF.log, last_term);
                terms[last_term].log = SELF.log;
                terms[last_term].leader = ID;
                terms[last_term].is_led = true;
                terms[last_term].start_index = LENGTH(SELF.log);
                send_acks_and_offers(last_term)
            :: else
            fi;
            voters = 0
        }
    }
    od
}

/* A read arrives in the same step that starts its round or forwards it. An earlier arrival would require less. */
#if READS
active [NODES * TERMS] proctype reads() {
end:
    do
    /* ReadRounds.start_round */
    :: d_step {
        pending.term == 0 && IS_LEADER ->
        pending.term = TERM;
        pending.required_index = LENGTH(committed_log);
#ifdef BUG_ROUND_IGNORES_OFFERS
        pending.round_index = MAX(LEADER.commit_index, LEADER.start_index);
#else
        pending.round_index = MAX(MIN_READ_INDEX, LEADER.start_index);
#endif
        pending.confirmed_by = 1 << ID
    }
    /* follower.on_heartbeat, whose reply does not wait for the disk. */
    :: d_step {
        pending.term == TERM && pending.round_index > 0 && !IS_QUORUM(pending.confirmed_by, LEADER.log) &&
        IS_RECEIVER ->
        enter_term(ID, TERM);
        pending.confirmed_by = pending.confirmed_by | 1 << ID;
        send_acks_and_offers(TERM)
    }
    /* ReadRounds.confirm_up_to */
    :: d_step {
        pending.term == TERM && pending.round_index > 0 && IS_QUORUM(pending.confirmed_by, LEADER.log) &&
        IS_LEADER && LEADER.commit_index >= LEADER.start_index ->
        complete_read(pending.round_index)
    }
    /* This follower forwards a read, and is its witness. With five voters, a witness never completes a quorum. */
    :: d_step {
        pending.term == 0 && SELF.term == TERM && LEADER.is_led && LEADER.leader != ID && NODES <= 3 ->
        pending.term = TERM;
        pending.required_index = LENGTH(committed_log);
        pending.confirmed_by = 1 << ID | 1 << LEADER.leader
    }
    /* leader.read_index, with a witness. */
    :: d_step {
        pending.term == TERM && pending.round_index == 0 && IS_QUORUM(pending.confirmed_by, LEADER.log) &&
        IS_LEADER && LEADER.commit_index >= LEADER.start_index ->
#ifdef BUG_WITNESS_IGNORES_OFFERS
        complete_read(LEADER.commit_index)
#else
        i = MIN_READ_INDEX;
        complete_read(i)
#endif
    }
    od
}
#endif
