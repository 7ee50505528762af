# An application of a generated plan. runner.rs sets its variables and reads its files in /dev, which no disk fault reaches.
# shellcheck shell=bash
stop() {
    trap '' TERM
    : >/dev/stopping
    [ "$STOP_SECONDS" = 0 ] || sleep "$STOP_SECONDS"
    exit 0
}
trap stop TERM
echo "$POD_NAME $POD_UID" >/dev/instance

# Leaves 200 MiB, and refuses any file system that is larger than a lab machine's own disk.
exhaust_disk() {
    mkdir -p "$DATA"
    # shellcheck disable=SC2046  # Three numbers.
    set -- $(stat -f -c '%S %b %a' "$DATA")
    [ $(($1 * $2)) -le $((8 << 30)) ] || return 1
    excess=$(($1 * $3 - (200 << 20)))
    [ $excess -le 0 ] || fallocate -l $excess "$(mktemp -p "$DATA")"
}

# Leaves 100 process IDs, without which Docker could not stop the container.
exhaust_pids() {
    spare=
    for _ in $(seq 100); do
        sleep 600 &
        spare="$spare $!"
    done
    sh -c 'for _ in $(seq "$LIMIT"); do sleep 600 & done' || true
    # shellcheck disable=SC2086  # A list of process IDs.
    kill $spare
}

# Each datagram to the lab's router takes an entry of the node's table for 30 s.
exhaust_connections() {
    for _ in $(seq 300); do
        bash -c 'for ((i = 0; i < LIMIT; i++)); do echo >/dev/udp/192.0.2.254/9; done' || true
        sleep 2
    done
}

await_peer() {
    while :; do
        for peer in $PEERS; do
            [ "${peer%%.*}" != "$POD_NAME" ] || continue
            if timeout 5 wget -qO /dev/null "http://$peer:$PEER_PORT/"; then return; fi
        done
        sleep 1
    done
}

# The journal is in $DATA, or at the URL $QUEUE. generator/journal.rs describes it.
load_journal() {
    if [ -n "$QUEUE" ]; then
        timeout 5 wget -qO- "$QUEUE"
    elif [ -e "$DATA/journal" ]; then
        cat "$DATA/journal"
    fi
}

store_journal() {
    if [ -n "$QUEUE" ]; then
        timeout 5 wget -qO /dev/null --post-data "$1" "$QUEUE"
    else
        echo "$1" >"$DATA/$writer" && mv "$DATA/$writer" "$DATA/journal"
    fi
}

acknowledge() {
    echo "$1" >/dev/journal.new && mv /dev/journal.new /dev/journal
}

# Acknowledges a record each second, until the journal is deleted.
write_records() {
    until past=$(load_journal); do sleep 1; done
    writer=$(cat /proc/sys/kernel/random/uuid)
    count=0
    acknowledge "$past $writer:0"
    while [ $count = 0 ] || [ -n "$QUEUE" ] || [ -e "$DATA/journal" ]; do
        if store_journal "$past $writer:$((count + 1))"; then
            count=$((count + 1))
            acknowledge "$past $writer:$count"
        fi
        sleep 1
    done
}

keep_records() {
    [ -n "$QUEUE" ] || mkdir -p "$DATA"
    while :; do write_records; done
}

mkdir /dev/www
echo served >/dev/www/index.html
[ -z "$PEERS" ] || httpd -p "$PEER_PORT" -h /dev/www
[ -z "$HOG" ] || "exhaust_$HOG" &

# Only `wait` lets the shell handle a signal at once.
sleep "$START_SECONDS" &
wait $!
if [ -n "$PEERS" ] && [ -e "$DATA/member" ]; then
    await_peer &
    wait $!
fi
[ ! -d "$DATA" ] || [ -z "$PEERS" ] || : >"$DATA/member"
if [ "$KEEPS_RECORDS" = true ]; then
    keep_records &
    until [ -e /dev/journal ]; do sleep 0.1; done
fi
httpd -p "$PORT" -h /dev/www
: >/dev/serving
sleep 86400 &
wait $!
